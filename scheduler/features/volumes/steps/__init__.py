"""Implements the steps of operations on volumes; each may be repeated."""
