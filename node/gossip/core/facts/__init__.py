"""Replicates facts: the versioned key-value pairs that each node publishes through gossip."""
