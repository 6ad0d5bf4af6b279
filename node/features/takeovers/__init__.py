"""Reports, stops and restarts the containers of `docker compose` for the leader."""
