"""Runs real servers on loopback for tests."""
