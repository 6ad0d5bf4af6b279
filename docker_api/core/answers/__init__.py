"""Builds Docker API responses from the cluster's objects, events and logs."""
