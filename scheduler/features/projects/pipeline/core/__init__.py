"""Decides what a submission deploys, and what its user is told. Pure."""
