"""Metrics of containers, and the endpoint at which a container reads all metrics."""
