"""Decides which nodes receive visitors, and withdraws a node before its proxy stops."""
