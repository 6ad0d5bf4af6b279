"""Serves container logs, and archives them when their containers are removed."""
