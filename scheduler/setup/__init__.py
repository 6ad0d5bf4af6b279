"""Writes to the store without a running scheduler: creates, migrates and recovers clusters."""
