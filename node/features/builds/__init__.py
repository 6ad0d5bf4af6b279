"""Builds the images of a commit for the leader, with the node's Docker."""
