"""Renders command output on the terminal: tables, progress displays and interactive sessions."""
