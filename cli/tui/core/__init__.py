"""Holds the TUI's state, layout and key handling as pure code: input in, lines and effects out."""
