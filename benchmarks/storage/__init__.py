"""Measures volume replication, backups and image distribution."""
