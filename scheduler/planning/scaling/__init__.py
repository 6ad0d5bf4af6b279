"""Service autoscaling: computes how many replicas a service needs for its load."""
