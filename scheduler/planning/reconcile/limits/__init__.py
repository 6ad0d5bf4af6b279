"""Limits on starting, moving and stopping tasks: dependencies, addresses, budgets and leases."""
