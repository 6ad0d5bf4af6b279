"""Commands that work on a node without its daemon: `dray node doctor` and `dray leave`."""
