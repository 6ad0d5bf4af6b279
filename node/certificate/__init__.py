"""Loads, renews and diagnoses the node's mTLS client certificate."""
