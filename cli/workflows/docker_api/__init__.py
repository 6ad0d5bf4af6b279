"""Connects the Docker API server to the cluster."""
