"""Decides which previews exist, and what their removal deletes. Pure."""
