"""Implements the container runtime interface on the Docker Engine API."""
