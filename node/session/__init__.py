"""The node's gRPC session with the leader: assignments, status reports and relayed requests."""
