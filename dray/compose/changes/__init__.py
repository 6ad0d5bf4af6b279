"""Compares two versions of a project, and defines which changes replace running tasks."""
