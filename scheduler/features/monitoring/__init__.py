"""Metrics of the cluster, and service discovery for Prometheus."""
