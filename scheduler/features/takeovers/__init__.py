"""Takes over running projects of `docker compose`, and returns them if that fails."""
