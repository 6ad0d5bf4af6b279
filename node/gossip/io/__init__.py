"""Runs the gossip core with real sockets and timers on a dedicated thread."""
