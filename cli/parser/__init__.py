"""Builds the argument parser from the command tree, and completes and corrects command lines."""
