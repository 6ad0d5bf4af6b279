"""Runs one task: its steps, and what they need of the machine."""
