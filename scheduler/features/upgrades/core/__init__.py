"""Decides whether an upgrade may start, and what it does next. Pure."""
