"""Decides what a takeover deploys, and which step comes next."""
