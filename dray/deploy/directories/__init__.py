"""Sends the local directories of a project to the nodes."""
