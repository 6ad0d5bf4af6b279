"""Handlers of the RPCs that change the cluster's state."""
