"""A node with the real Docker adapter, on an engine that fails for one call."""
