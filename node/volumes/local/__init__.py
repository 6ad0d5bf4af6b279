"""Stores the versions of local directories, and brings them into volumes and containers."""
