"""Implements `dray up --watch`, which syncs changed local files into running services."""
