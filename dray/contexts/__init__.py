"""Finds the cluster and credentials to use, and connects: for the CLI and for `dray.connect`."""
