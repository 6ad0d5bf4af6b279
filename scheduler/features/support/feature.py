"""Handles the RPCs of `dray support-bundle`."""

from __future__ import annotations

import asyncio
import gzip
import heapq
import json
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import DaemonLogsQuery, OpenRelay
from dray.cluster.support import COMPRESSED_BYTES_MAX
from dray.errors import DeadlineExceeded, PeerMisbehaved, Unavailable
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.alerts.feature import AlertService
from dray.scheduler.features.cluster.status import StatusHandlers
from dray.scheduler.features.support.core import build_report
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.views import GetDaemonLogsResponse, GetSupportReportResponse

EVENTS_MAX: Final = 2_000
REPORT_TIMEOUT_S: Final = 10.0
NODE_TIMEOUT_S: Final = 35.0  # to open the relay, and for a slow journal; clients wait for 60 s


class SupportHandlers(Handlers):
    """One scheduler's handlers. They are for admins, since the logs name every user's calls."""

    @Rpc(
        "GetSupportReport",
        Right.ADMINISTER,
        Routing.PREFER_LEADER,
        forward_timeout_s=REPORT_TIMEOUT_S,
    )
    async def get_support_report(
        self, request: cluster_pb2.GetSupportReportRequest
    ) -> HandlerResult:
        """Return the status, the nodes, the problems and the newest events."""
        status_request = cluster_pb2.GetStatusRequest(header=request.header)
        status = await self._app.get(StatusHandlers).get_status(status_request)
        state, snapshot = status.state, status.state.snapshot
        problems = self._app.get(AlertService).list_problems(snapshot)

        def pack() -> bytes:
            records = sorted(snapshot.nodes.values(), key=lambda node: node.name)
            stored = (event for batch in snapshot.events.values() for event in batch)
            events = heapq.nlargest(EVENTS_MAX, stored, key=lambda event: event.sequence)
            report = build_report(status.reply, map(state.node_view, records), problems, events)
            return gzip.compress(json.dumps(report).encode(), compresslevel=6)

        return HandlerResult(
            GetSupportReportResponse(compressed=await asyncio.to_thread(pack)), state
        )

    @Rpc("GetDaemonLogs", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=NODE_TIMEOUT_S + 1.0)
    async def get_daemon_logs(self, request: cluster_pb2.GetDaemonLogsRequest) -> HandlerResult:
        """Return the logs of a node's daemons, which that node has filtered."""
        state, body = self._states.current(), bytearray()
        node = find_node(state.snapshot, request.node)
        query = OpenRelay(daemon_logs=DaemonLogsQuery(request.bytes_max))
        try:
            async with (
                asyncio.timeout(NODE_TIMEOUT_S),
                self._environment.relays.open(node.node_id, query) as relay,
            ):
                async for piece in relay.output():
                    if not isinstance(piece, bytes) or len(body) > COMPRESSED_BYTES_MAX:
                        raise PeerMisbehaved(f"node {node.name} sent an unexpected response")
                    body += piece
        except TimeoutError:
            message = f"node {node.name} did not respond within {NODE_TIMEOUT_S:g} s"
            raise DeadlineExceeded(message, retryable=False) from None
        except (Unavailable, DeadlineExceeded) as error:  # no other scheduler can reach it
            raise Unavailable(error.message, retryable=False) from error
        return HandlerResult(GetDaemonLogsResponse(compressed=bytes(body)), state)


SUPPORT: Final = Feature(handlers=(SupportHandlers,))
