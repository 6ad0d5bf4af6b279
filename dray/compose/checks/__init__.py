"""Project validation, shared by the Compose loader and the scheduler."""
