"""Moves tasks to balance or empty nodes, and recommends adding or removing nodes."""
