"""Implements the client's calls for the public DNS names that dray keeps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import to_proto

_PROVIDER_S: Final = 120.0  # extra timeout, since the leader reads the records first


class DnsCalls(UnaryCalls):
    """The calls of a client for DNS names."""

    async def add_dns_names(
        self,
        names: Sequence[views.DnsName],
        write: Write = DEFAULT_WRITE,
        *,
        zone: str = "",
        provider: str = "",
        server: str = "",
        credentials: str = "",
    ) -> views.AddDnsNamesResponse:
        """Hand names of one zone over to dray; a dry run returns only the plan."""
        request = cluster_pb2.AddDnsNamesRequest(
            names=[to_proto(name, cluster_pb2.DnsName) for name in names],
            zone=zone,
            provider=provider,
            server=server,
            credentials=credentials,
        )
        return await self._call_write(
            request, write, views.AddDnsNamesResponse, extra_s=_PROVIDER_S
        )

    async def list_dns_names(self) -> views.ListDnsNamesResponse:
        """Return the DNS names that dray keeps, without their credentials."""
        return await self._call(cluster_pb2.ListDnsNamesRequest(), views.ListDnsNamesResponse)

    async def remove_dns_names(
        self, names: Sequence[str], write: Write = DEFAULT_WRITE
    ) -> views.RemoveDnsNamesResponse:
        """Stop keeping DNS names; their records stay as they are."""
        request = cluster_pb2.RemoveDnsNamesRequest(names=names)
        return await self._call_write(request, write, views.RemoveDnsNamesResponse)
