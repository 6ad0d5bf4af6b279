"""Measures the CLI, the client library and the dashboards."""
