"""Reads and verifies bundles: archives of dray with its own Python, etcd and restic."""
