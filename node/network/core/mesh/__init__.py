"""Pure decisions about nodes with a mesh address: their addresses, probes and paths."""
