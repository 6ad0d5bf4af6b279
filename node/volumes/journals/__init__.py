"""Keeps the commits of an SQLite database whose file is mounted without its directory."""
