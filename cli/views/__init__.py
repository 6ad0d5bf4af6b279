"""Formats API responses as tables and JSON values for command output, without any I/O."""
