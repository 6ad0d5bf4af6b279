"""Rules, defaults and messages that the CLI, the scheduler and the nodes must agree on."""
