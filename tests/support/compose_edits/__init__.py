"""Random edits of Compose files, and what must be true after each: for a simulation and engines."""
