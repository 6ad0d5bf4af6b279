"""The pure decisions of syncs: valid input, rights, what to apply, and status."""
