"""Measures the host's capacity, the resource usage of its tasks, and resource shortages."""
