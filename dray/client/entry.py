"""Implements the client's calls for the proxies, and for the nodes that receive visitors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2, entry_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto
from dray.utils.partial_update import set_fields

_ADDRESS_CHECK_S: Final = 60.0


class EntryCalls(UnaryCalls):
    """The calls of a client for the proxies and entry nodes."""

    async def update_ingress(
        self, changes: Mapping[str, object], write: Write = DEFAULT_WRITE
    ) -> views.UpdateIngressResponse:
        """Start the proxies, or change these fields of `IngressSettings`; the others stay."""
        settings = set_fields(views.IngressSettings(), changes)
        request = cluster_pb2.UpdateIngressRequest(
            settings=to_proto(settings, cluster_pb2.IngressSettings), changed=sorted(changes)
        )
        return await self._call_write(request, write, views.UpdateIngressResponse)

    async def update_entry(
        self,
        *,
        health_port: int | None = None,
        added_addresses: Sequence[views.FloatingAddress] = (),
        removed_addresses: Sequence[str] = (),
        write: Write = DEFAULT_WRITE,
    ) -> views.UpdateEntryResponse:
        """Change the floating addresses, or the port of the nodes' health URL (0: none)."""
        request = cluster_pb2.UpdateEntryRequest(
            health_port=health_port,
            added_addresses=[to_proto(item, entry_pb2.FloatingAddress) for item in added_addresses],
            removed_addresses=removed_addresses,
        )
        return await self._call_write(
            request, write, views.UpdateEntryResponse, extra_s=_ADDRESS_CHECK_S
        )
