"""Serves a Swarm-compatible Docker Engine API for the cluster; `core` holds the translation."""
