"""Prepares a local Compose project for deployment: its files, images and bind mounts."""
