"""Copies whole volumes exactly, by reading and writing the node's file system."""

__all__: list[str] = []
