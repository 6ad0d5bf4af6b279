"""Lists containers, images, processes, volumes and events as `docker compose` does."""
