"""Implements the handlers of the TUI's key commands."""
