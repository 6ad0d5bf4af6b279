"""The leader's planning logic: pure functions from a cluster snapshot to the steps to commit."""
