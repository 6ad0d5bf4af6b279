"""Runs individual tasks: pulling images, writing configs and secrets, and running containers."""
