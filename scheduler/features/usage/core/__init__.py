"""The pure rules of the usage feature."""
