"""Moves, replicates, backs up and restores volumes."""
