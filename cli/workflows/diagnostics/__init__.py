"""Collects the cluster's problems and its support bundle."""
