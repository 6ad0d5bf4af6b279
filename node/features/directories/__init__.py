"""Serves the leader's commands for the local directories of projects."""
