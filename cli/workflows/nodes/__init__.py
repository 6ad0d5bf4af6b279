"""Taints nodes and removes them from the cluster."""
