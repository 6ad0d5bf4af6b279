"""Upgrades dray on all nodes: the leader's loop, and the bundles that managers keep."""
