"""Filters nodes for a task by placement constraints, and gives the reason for each refusal."""
