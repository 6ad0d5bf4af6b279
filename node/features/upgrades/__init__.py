"""The node daemon's side of cluster upgrades."""
