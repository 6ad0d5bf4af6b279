"""Leader election, scheduling rounds and their dispatch, and the store's maintenance."""
