"""Implements what the commands do, with one package for each subject."""
