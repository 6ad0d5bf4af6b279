"""Selects, stops and removes the services of a deployed project."""
