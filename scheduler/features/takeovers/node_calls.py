"""Sends commands for the containers of `docker compose` to nodes; only the leader can."""

from __future__ import annotations

import asyncio
from typing import Final

from dray.cluster.relay_messages import OpenRelay
from dray.errors import DeadlineExceeded, PeerMisbehaved
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import ComposeCommand, ComposeReport

_REPORTS_MAX: Final = 1_000


async def send_command(
    relays: RelayBroker, node_id: NodeId, command: ComposeCommand, timeout_s: float | None
) -> list[ComposeReport]:
    """Return a node's response, once it has carried a command out.

    Args:
        timeout_s: None: until the node's own timeouts, or its connection, end it.
    """
    reports: list[ComposeReport] = []
    try:
        async with (
            asyncio.timeout(timeout_s),
            relays.open(node_id, OpenRelay(compose=command)) as relay,
        ):
            async for message in relay.output():
                if not isinstance(message, ComposeReport) or len(reports) >= _REPORTS_MAX:
                    raise PeerMisbehaved("the node sent an unexpected response")
                reports.append(message)
    except TimeoutError:
        raise DeadlineExceeded("the node did not respond in time", retryable=False) from None
    return reports
