"""The Python client library for a cluster's gRPC API, in asyncio and blocking forms."""

from typing import TYPE_CHECKING

from dray.client.channels import ClientLimits
from dray.client.client import Client
from dray.client.streams import ExecSession
from dray.client.unary import Write

if TYPE_CHECKING:
    from dray.client.sync import SyncClient, SyncExecSession
else:

    def __getattr__(name: str) -> object:
        """Import the blocking client, which commands and daemons do not need, on first use."""
        if name not in ("SyncClient", "SyncExecSession"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import importlib

        return getattr(importlib.import_module("dray.client.sync"), name)


__all__ = ["Client", "ClientLimits", "ExecSession", "SyncClient", "SyncExecSession", "Write"]
