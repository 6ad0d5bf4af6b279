"""Asks the leader whether another host runs under this node's id."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.names import id_bytes
from dray.tls import Tls, client_channel

__all__ = ["query_original_host"]

CHECK_TIMEOUT_S: Final = 4.0  # the leader waits up to 3 s for the other host


async def query_original_host(
    schedulers: Sequence[HostPort],
    tls: Tls | None,
    *,
    insecure: bool,
    cluster_id: str,
    node_id: str,
    boot_id: str,
) -> str | None:
    """Query all schedulers concurrently; only the leader responds.

    Returns:
        The other host's IP address; empty: there is none; None: no leader has responded.
    """
    request = node_pb2.CheckIdentityRequest(
        cluster_id=id_bytes(cluster_id), node_id=id_bytes(node_id), boot_id=boot_id
    )

    async def ask(address: HostPort) -> str | None:
        channel = client_channel(address, tls, insecure=insecure, has_own_connection=True)
        try:
            stub = node_pb2_grpc.NodeServiceStub(channel)
            return (await stub.CheckIdentity(request, timeout=CHECK_TIMEOUT_S)).original_address
        except grpc.aio.AioRpcError:
            return None
        finally:
            await channel.close(0.0)

    calls = [asyncio.create_task(ask(address)) for address in schedulers]
    try:
        for call in asyncio.as_completed(calls):
            if (original := await call) is not None:
                return original
        return None
    finally:
        for task in calls:
            task.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
