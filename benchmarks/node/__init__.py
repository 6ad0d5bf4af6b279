"""Measures a node's containers, network, DNS and gossip."""
