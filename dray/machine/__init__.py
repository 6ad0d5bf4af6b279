"""Host inspection shared by the CLI and the daemons: system tools, firewalls and routes."""
