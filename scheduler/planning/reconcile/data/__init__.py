"""Tracks where services' volume data lives, and which nodes that ties their tasks to."""
