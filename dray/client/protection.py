"""Implements the client's calls for the defaults that protect data."""

from __future__ import annotations

from collections.abc import Sequence

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto


class ProtectionCalls(UnaryCalls):
    """The calls of a client for protection defaults."""

    async def get_protection(
        self, projects: Sequence[str] = (), *, change: views.ProtectionChange | None = None
    ) -> views.GetProtectionResponse:
        """Return the defaults and what they do for all data, or would do after `change`."""
        request = cluster_pb2.GetProtectionRequest(
            projects=projects,
            change=None if change is None else to_proto(change, cluster_pb2.ProtectionChange),
        )
        return await self._call(request, views.GetProtectionResponse)

    async def update_protection(
        self, change: views.ProtectionChange, write: Write = DEFAULT_WRITE
    ) -> views.UpdateProtectionResponse:
        """Change the defaults for backups, replicas and failover. Converted volumes pause."""
        request = cluster_pb2.UpdateProtectionRequest(
            change=to_proto(change, cluster_pb2.ProtectionChange)
        )
        return await self._call_write(request, write, views.UpdateProtectionResponse)
