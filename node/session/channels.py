"""Opens separate connections to the schedulers, and asks all of them at once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from typing import Final

import grpc

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.names import id_bytes
from dray.node.system.signals import cancel_and_discard
from dray.tls import Tls, client_channel

CHECK_TIMEOUT_S: Final = 4.0  # the leader waits up to 3 s for the other host
RENEWAL_TIMEOUT_S: Final = 3.0  # longer than the leader takes to confirm that it leads


@contextlib.asynccontextmanager
async def open_stub(
    address: HostPort, tls: Tls | None, *, insecure: bool
) -> AsyncIterator[node_pb2_grpc.NodeServiceAsyncStub]:
    """Yield a scheduler's stub on a connection of its own, which delays no assignment."""
    channel = client_channel(address, tls, insecure=insecure, has_own_connection=True)
    try:
        yield node_pb2_grpc.NodeServiceStub(channel)
    finally:
        await channel.close(0.0)


async def _ask_all[Response](
    addresses: Iterable[HostPort],
    ask: Callable[[HostPort], Coroutine[None, None, Response | None]],
) -> Response | None:
    """Ask all schedulers at once; return the first response that is not None."""
    calls = [asyncio.create_task(ask(address)) for address in addresses]
    try:
        for call in asyncio.as_completed(calls):
            if (response := await call) is not None:
                return response
        return None
    finally:
        await cancel_and_discard(*calls)


async def query_original_host(
    schedulers: Sequence[HostPort],
    tls: Tls | None,
    *,
    insecure: bool,
    cluster_id: str,
    node_id: str,
    boot_id: str,
) -> str | None:
    """Ask all schedulers whether another host runs under this node's id; the leader responds.

    Returns:
        The other host's IP address; empty: there is none; None: no leader has responded.
    """
    request = node_pb2.CheckIdentityRequest(
        cluster_id=id_bytes(cluster_id), node_id=id_bytes(node_id), boot_id=boot_id
    )

    async def ask(address: HostPort) -> str | None:
        async with open_stub(address, tls, insecure=insecure) as stub:
            try:
                return (await stub.CheckIdentity(request, timeout=CHECK_TIMEOUT_S)).original_address
            except grpc.aio.AioRpcError:  # any failure counts as no response
                return None

    return await _ask_all(schedulers, ask)


async def ask_schedulers(
    addresses: Iterable[HostPort],
    request: node_pb2.RenewGrantsRequest,
    tls: Tls | None,
    *,
    insecure: bool,
    timeout_s: float = RENEWAL_TIMEOUT_S,
) -> node_pb2.RenewGrantsResponse:
    """Ask all schedulers at once; return the first response, or an empty one."""

    async def ask(address: HostPort) -> node_pb2.RenewGrantsResponse | None:
        async with open_stub(address, tls, insecure=insecure) as stub:
            try:
                return await stub.RenewGrants(request, timeout=timeout_s)
            except grpc.aio.AioRpcError:  # any failure counts as no response
                return None

    return await _ask_all(addresses, ask) or node_pb2.RenewGrantsResponse()
