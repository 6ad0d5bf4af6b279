"""Implements `dray ui`, the full-screen terminal UI (TUI) for a cluster."""
