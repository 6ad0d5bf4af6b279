"""Runs clustered software through updates, drains and power cuts."""
