"""Predicts what the loss of a node or zone would take down."""
