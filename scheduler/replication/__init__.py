"""Replicates volumes to other nodes, and moves their services there or fails them over."""
