"""Plans moves that rebalance or consolidate nodes."""
