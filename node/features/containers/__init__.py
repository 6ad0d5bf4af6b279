"""Gives users access to containers: logs, commands and forwarded ports."""
