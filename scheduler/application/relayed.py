"""Provides the base of the handlers whose calls the leader relays to a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from dray.access.identity import parse_user_name
from dray.cluster.relay_messages import OpenRelay
from dray.convert import CHUNK_BYTES_MAX
from dray.errors import InvalidRequest, PeerMisbehaved, Unavailable
from dray.names import NodeId
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Handlers
from dray.scheduler.state.core.interfaces import Relay
from dray.scheduler.state.core.lookup import find_node
from dray.utils.timeouts import cancel_and_wait
from dray.views import ResponseHeader, User


class RelayHandlers(Handlers):
    """Handlers of streaming RPCs that a node serves."""

    def _find_tenant(self, request: Any) -> User | None:
        user, project = parse_user_name(request.header.caller), getattr(request, "project", "")
        return find_tenant(self._states.current().snapshot, user, project)

    async def _query_node[V](
        self, node: str, relay_request: OpenRelay, kind: type[V]
    ) -> AsyncIterator[tuple[ResponseHeader | None, V]]:
        """Yield a node's responses, the first one with the response header."""
        record = find_node(self._states.current().snapshot, node)
        header: ResponseHeader | None = self._build_header()
        async with self._environment.relays.open(record.node_id, relay_request) as relay:
            async for message in relay.output():
                if not isinstance(message, kind):
                    raise PeerMisbehaved(f"node {record.name} sent an unexpected response")
                yield header, message
                header = None

    async def _relay_archive(
        self, requests: AsyncIterator[Any], node_id: NodeId, relay_request: OpenRelay
    ) -> int:
        """Send an archive to a node; return how many bytes it took, which may be fewer than all."""
        async with self._environment.relays.open(node_id, relay_request) as relay:
            node_result = asyncio.create_task(_wait_for_relay_end(relay), name="archive answer")
            try:
                with contextlib.suppress(Unavailable):  # it closed: the node's result says why
                    await _send_archive(requests, relay, node_result)
                await node_result
            finally:
                await cancel_and_wait(node_result)
            return relay.copied_bytes


async def _wait_for_relay_end(relay: Relay) -> None:
    """Wait until a node is done, and raise its error."""
    async for _ in relay.output():
        continue


async def _send_archive(
    requests: AsyncIterator[Any], relay: Relay, node_result: asyncio.Task[None]
) -> None:
    """Send the chunks of a user's archive to the node until it has responded."""
    async for request in requests:
        if node_result.done():
            return
        if request.WhichOneof("message") != "archive":
            raise InvalidRequest("messages after the first must be chunks of an archive")
        if len(request.archive) > CHUNK_BYTES_MAX:
            raise InvalidRequest(f"a chunk may have at most {CHUNK_BYTES_MAX} bytes")
        await relay.send(request.archive)
    await relay.end_input()
