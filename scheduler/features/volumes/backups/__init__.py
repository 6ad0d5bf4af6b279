"""Backs up volumes and the cluster's state to backup targets, through jobs on nodes."""
