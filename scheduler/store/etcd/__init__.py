"""The etcd implementation of `Store`: a thin asyncio client of etcd's v3 gRPC API."""

from dray.scheduler.store.etcd.calls import EtcdLimits, Login
from dray.scheduler.store.etcd.store import EtcdStore

__all__ = ["EtcdLimits", "EtcdStore", "Login"]
