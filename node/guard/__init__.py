"""Fences singleton tasks: kills them when their lease expires, without Docker or the daemon."""

from dray.node.guard.guard import Guard, GuardedTask

__all__ = ["Guard", "GuardedTask"]
