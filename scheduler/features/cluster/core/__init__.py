"""Drafts the writes of nodes and of the cluster's settings, and finds their problems."""
