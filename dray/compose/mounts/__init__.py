"""Plans which bind mounts of local files are copied to the nodes."""
