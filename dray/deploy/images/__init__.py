"""Builds, pins, uploads and pre-pulls the images of a project."""
