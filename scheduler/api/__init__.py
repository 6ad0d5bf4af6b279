"""Implements `ClusterService`, the gRPC API that every scheduler serves to clients."""
