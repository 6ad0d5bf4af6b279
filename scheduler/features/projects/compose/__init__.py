"""Loads and applies Compose files that the scheduler holds in memory."""
