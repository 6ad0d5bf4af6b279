"""Compares dray with `docker compose`; see README.md."""
