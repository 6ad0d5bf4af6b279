"""Presents the tasks of all nodes as containers, for proxies that route by labels."""
