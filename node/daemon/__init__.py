"""Builds the components that all features share, joins a cluster, and shuts the node down."""
