"""Gives the branches of a sync projects of their own, and removes them again."""
