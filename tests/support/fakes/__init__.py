"""Fakes of the container runtime, the store, nodes and external services."""
