"""Enables ingress, probes its ports and renews its certificates."""
