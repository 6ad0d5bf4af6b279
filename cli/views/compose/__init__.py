"""Formats what `dray compose` lists, with the columns and JSON keys of `docker compose`."""
