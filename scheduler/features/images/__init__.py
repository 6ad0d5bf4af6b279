"""Brings images to nodes, keeps a second copy of built ones, and removes unused ones."""
