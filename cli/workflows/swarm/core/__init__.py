"""Converts a Swarm's services to Compose files and plans their migration, without any I/O."""
