"""Fences singleton tasks: kills them when their lease expires, without Docker or the daemon."""
