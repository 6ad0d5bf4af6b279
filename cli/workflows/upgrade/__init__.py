"""Implements `dray cluster upgrade`."""
