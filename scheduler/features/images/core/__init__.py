"""Decides which nodes keep which images. Pure."""
