"""Gives access to running containers: logs, commands, ports and files."""
