"""Derives the progress and outcome of a change from the state of its services; pure."""
