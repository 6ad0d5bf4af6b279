"""Waits for the cluster to reach the state that a command requested, and reports the result."""
