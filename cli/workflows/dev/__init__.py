"""Runs a single-node development cluster: etcd, a scheduler and a node as child processes."""

from dray.cli.workflows.dev.cluster import DevCluster, DevSettings

__all__ = ["DevCluster", "DevSettings"]
