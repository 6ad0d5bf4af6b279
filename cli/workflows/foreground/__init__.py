"""Runs `dray up` in the foreground: prints logs, and stops services when a container exits."""
