"""Validation and allocation for project writes: addresses, ports, names, quotas and volumes."""
