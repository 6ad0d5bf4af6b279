"""Finds out what the node's volumes and directories contain, and which containers write to them."""
