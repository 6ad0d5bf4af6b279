"""Runs gossip, the overlay network and DNS, and keeps them in step with the cluster."""
