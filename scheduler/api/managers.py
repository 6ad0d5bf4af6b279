"""Implements the server and client of `ManagerService`, by which managers compare generations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from dray.access.identity import IdentityKind
from dray.addresses import HostPort, parse_host_port
from dray.api.v1 import node_pb2, node_pb2_grpc
from dray.errors import DrayError, PermissionDenied
from dray.model import ClusterRecord
from dray.names import id_bytes
from dray.scheduler.access.callers import Authenticator
from dray.scheduler.api.calls import abort_call
from dray.tls import Tls, client_channel


class ManagerService(node_pb2_grpc.ManagerServiceServicer):
    """Serves other schedulers."""

    def __init__(
        self,
        callers: Authenticator,
        cluster: Callable[[], ClusterRecord],
        note_generation: Callable[[int, HostPort], Awaitable[None]],
    ) -> None:
        """Respond with the generation of `cluster`; pass the caller's to `note_generation`."""
        self._authenticator = callers
        self._get_cluster = cluster
        self._on_peer_generation = note_generation

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service with a server that is not started yet."""
        node_pb2_grpc.add_ManagerServiceServicer_to_server(self, server)

    async def CompareGenerations(
        self, request: Any, context: Any
    ) -> node_pb2.CompareGenerationsResponse:
        """Exchange generations; see node.proto."""
        try:
            identity, cluster = (
                self._authenticator.authenticate(context).identity,
                self._get_cluster(),
            )
            is_scheduler = identity is not None and identity.kind is IdentityKind.SCHEDULER
            if not is_scheduler or request.cluster_id != id_bytes(cluster.cluster_id):
                raise PermissionDenied("only schedulers of this cluster compare generations")
            await self._on_peer_generation(request.generation, parse_host_port(request.address))
        except DrayError as error:
            await abort_call(context, error)
        return node_pb2.CompareGenerationsResponse(generation=cluster.generation)


async def compare_generations(
    peer: HostPort, tls: Tls, cluster: ClusterRecord, own_address: HostPort, timeout_s: float
) -> int | None:
    """Send a scheduler this one's generation, and return its own; None: no response."""
    request = node_pb2.CompareGenerationsRequest(
        cluster_id=id_bytes(cluster.cluster_id),
        generation=cluster.generation,
        address=str(own_address),
    )
    channel = client_channel(peer, tls, has_own_connection=True)
    try:
        stub = node_pb2_grpc.ManagerServiceStub(channel)
        return (await stub.CompareGenerations(request, timeout=timeout_s)).generation
    except grpc.aio.AioRpcError:  # any failure counts as no response
        return None
    finally:
        await channel.close(0.0)
