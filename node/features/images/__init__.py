"""Serves the leader's requests about the engine's images and storage."""
