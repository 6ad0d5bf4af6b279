"""Computes the metrics of containers from their counters."""
