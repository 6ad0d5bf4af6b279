"""Assembles parts of a cluster inside the test's process."""
