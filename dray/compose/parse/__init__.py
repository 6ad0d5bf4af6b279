"""Parses YAML, env files and `${VARIABLES}`, keeping the source position of every value."""
