"""Stores replicated volumes and their snapshots in a node's btrfs pool."""

__all__: list[str] = []
