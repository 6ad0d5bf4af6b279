"""Checks the repository's conventions: layout, style, packaging and documents."""
