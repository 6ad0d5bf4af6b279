"""Pure logic that builds Docker Engine API requests and parses their responses."""
