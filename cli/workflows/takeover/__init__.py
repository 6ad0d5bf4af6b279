"""Takes over a running project of `docker compose`: `dray import compose`."""
