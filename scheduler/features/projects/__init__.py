"""Applies, changes, lists and explains projects, with their services, jobs and tasks."""
