"""Normalises a merged Compose tree to the canonical form that `docker compose config` prints."""
