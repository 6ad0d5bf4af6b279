"""The Python client library for a cluster's gRPC API, in asyncio and blocking forms."""

from dray.client.channels import ClientLimits
from dray.client.client import Client, Write
from dray.client.streams import ExecSession
from dray.client.sync import SyncClient, SyncExecSession

__all__ = ["Client", "ClientLimits", "ExecSession", "SyncClient", "SyncExecSession", "Write"]
