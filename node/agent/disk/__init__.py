"""Persists the agent's state in the node's data directory."""
