"""Decides which DNS records change, and when."""
