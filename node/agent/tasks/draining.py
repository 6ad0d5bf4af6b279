"""Waits for the clients of a container that is about to stop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.clock import Clock
from dray.node.agent.core.container_request import (
    AttemptSpec,
    is_set_member,
)
from dray.node.core.running_requests import has_running_request
from dray.node.interfaces import NodeNetwork
from dray.utils.polling import poll

LAST_REQUESTS_TIMEOUT_S: Final = 2.0
LAST_REQUESTS_POLL_INTERVAL_S: Final = 0.05  # new clients are waiting meanwhile
DRAIN_POLL_INTERVAL_S: Final = 0.25  # between two counts of a draining container's connections
# The connections of a member's peers never end, and the set may lose another member meanwhile.
MEMBER_DRAIN_MAX_S: Final = 2.0


class ConnectionDrainer:
    """Counts the connections of containers until none needs to be waited for."""

    def __init__(
        self, network: NodeNetwork, clock: Clock, get_deadline_s: Callable[[], float]
    ) -> None:
        """`get_deadline_s` returns the monotonic time at which a host's shutdown ends all waits."""
        self._network = network
        self._clock = clock
        self._get_deadline_s = get_deadline_s

    async def drain(self, work: AttemptSpec, pid: int, *, has_others: bool) -> None:
        """Wait for a container's clients, for at most its grace period.

        If other replicas take over, until it has no connection; otherwise until no request runs.
        """
        entry, first = work.spec_entry, None
        if not has_others and not entry.service_revision:
            return  # a placeholder: its successor may be writing the same data
        timeout_s = entry.template.container.stop_grace_s
        if is_set_member(work) and not entry.has_ingress:
            timeout_s = min(timeout_s, MEMBER_DRAIN_MAX_S)
        deadline_at_s = self._clock.monotonic_s() + timeout_s
        while (remaining_s := deadline_at_s - self._clock.monotonic_s()) > 0:
            if self._clock.monotonic_s() >= self._get_deadline_s():
                return
            if has_others:
                is_busy = await self._network.count_connections(pid) > 0
            else:
                connections = await self._network.list_connections(pid)
                first = first or {connection.socket_id: connection for connection in connections}
                is_busy = has_running_request(connections, first, is_proxied=entry.has_ingress)
            if not is_busy:
                return
            await self._clock.sleep(min(remaining_s, DRAIN_POLL_INTERVAL_S))

    async def finish_last_requests(self, pid: int) -> None:
        """Wait for the quick requests that `_drain` leaves running, now that no client connects."""
        async for _ in poll(self._clock, LAST_REQUESTS_POLL_INTERVAL_S, LAST_REQUESTS_TIMEOUT_S):
            if not any(client.is_busy for client in await self._network.list_connections(pid)):
                return
