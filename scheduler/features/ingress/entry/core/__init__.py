"""The pure rules of entry nodes."""
