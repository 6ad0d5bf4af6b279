"""Computes the cluster's metrics and scrape targets from its state."""
