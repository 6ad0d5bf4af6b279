"""Interacts with the terminal: progress, prompts, and attachment to a container."""
