"""Changes the protection defaults, and describes their effects. Pure."""
