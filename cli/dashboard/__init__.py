"""Loads the data and applies the changes that the TUI and the web dashboard share."""
