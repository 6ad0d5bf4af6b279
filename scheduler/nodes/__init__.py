"""The leader's side of the node protocol: gRPC streams, node reports and failure detection."""
