"""The terminal I/O of ordinary commands: tables, progress and prompts. The TUI is in `ui`."""
