"""Explains why tasks cannot be placed, and plans moves that rebalance or consolidate nodes."""
