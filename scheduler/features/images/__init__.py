"""Brings images to nodes, keeps copies for failovers, and removes unused ones."""
