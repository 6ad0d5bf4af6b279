"""Implements `dray upgrade`."""
