"""Starts, stops, restarts and removes services, as the commands of those names do."""
