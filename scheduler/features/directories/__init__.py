"""Distributes the local directories of projects, and locates their data."""
