"""The etcd implementation of `Store`: a thin asyncio client of etcd's v3 gRPC API."""

from dray.scheduler.store.etcd.calls import EtcdCredentials, EtcdTimeouts
from dray.scheduler.store.etcd.store import EtcdStore

__all__ = ["EtcdCredentials", "EtcdStore", "EtcdTimeouts"]
