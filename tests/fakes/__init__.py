"""In-memory implementations of the container runtime and the store, for tests."""
