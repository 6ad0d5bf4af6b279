"""Implements the `dray` command-line interface."""
