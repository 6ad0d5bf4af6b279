"""Decides from a container's TCP sockets whether its server accepts and answers connections."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

STALL_TIMEOUT_S: Final = 20.0
_UNANSWERED_AFTER_S: Final = 2.0  # well within the default `monitor`
_PILE_UP_MIN: Final = 3  # fewer unanswered requests may be long polls or exports
_WATCH_DELAY_MAX_S: Final = 15.0  # from the start of a successor until the watch begins


@dataclass(frozen=True, slots=True)
class AcceptQueue:
    """The connections to one port that the kernel has completed, and the server has not accepted.

    Attributes:
        inode: That of the listening socket, which changes when the port is opened again.
    """

    inode: int
    length: int = 0


@dataclass(frozen=True, slots=True)
class InboundSocket:
    """A connection to a listening port. Its client may have given up on it.

    Attributes:
        is_queued: The server has not accepted it.
        is_closed: The server has closed it; its counters are not known.
        received_ago_s: Since the client's last data, or since it connected.
    """

    port: int
    is_queued: bool = False
    is_closed: bool = False
    is_from_loopback: bool = False
    received_segments: int = 0
    sent_segments: int = 0
    received_ago_s: float = 0.0

    @property
    def is_unanswered(self) -> bool:
        """Whether it waits for its first response. Later silence is normal, as on a WebSocket."""
        return self.is_queued or (self.received_segments > 0 and not self.sent_segments)


@dataclass(frozen=True, slots=True)
class SocketTable:
    """A container's queues by port, and its inbound connections by the kernel's cookie."""

    queues: Mapping[int, AcceptQueue] = field(default_factory=dict)
    connections: Mapping[int, InboundSocket] = field(default_factory=dict)

    def list_queued(self, port: int) -> set[int]:
        """Return the cookies of the connections in a port's queue."""
        connections = self.connections.items()
        return {cookie for cookie, item in connections if item.is_queued and item.port == port}

    def count_queued(self, ports: Collection[int]) -> int:
        """Return how many connections to some ports the server has not accepted."""
        return sum(queue.length for port, queue in self.queues.items() if port in ports)

    def count_unanswered(self, ports: Collection[int]) -> int:
        """Return how many clients of some ports have long waited for their first response."""
        return sum(
            item.is_unanswered and item.received_ago_s >= _UNANSWERED_AFTER_S
            for item in self.connections.values()
            if item.port in ports and not item.is_from_loopback
        )

    def count_unanswered_excess(self, ports: Collection[int]) -> int:
        """Return by how many those clients outnumber the ones that were served lately."""
        served = sum(
            item.is_closed or item.sent_segments > 0
            for item in self.connections.values()
            if item.port in ports and not item.is_from_loopback
        )
        return max(0, self.count_unanswered(ports) - served)


def is_same_listener(port: int, before: SocketTable, now: SocketTable) -> bool:
    """Return whether one socket has listened on a port in both tables."""
    first, second = before.queues.get(port), now.queues.get(port)
    return first is not None and second is not None and first.inode == second.inode


def has_accepted(port: int, before: SocketTable, now: SocketTable) -> bool:
    """Return whether a server takes connections from a queue; a busy one never empties it."""
    if not is_same_listener(port, before, now):
        return False
    is_empty = not now.queues[port].length
    has_shrunk = now.queues[port].length < before.queues[port].length
    has_moved = bool(before.list_queued(port) - now.list_queued(port))
    return is_empty or has_shrunk or has_moved


@dataclass(frozen=True, slots=True)
class StallWatch:
    """Whether a server still answers. Times are monotonic.

    Attributes:
        active_at_s: When it was last seen to work on a connection.
        stalled_s: For how long its oldest request has waited; 0: it is not stalled.
    """

    table: SocketTable
    began_at_s: float
    active_at_s: float
    stalled_s: float = 0.0


def advance_stall_watch(
    watch: StallWatch, table: SocketTable, now_s: float, *, was_stalled: bool
) -> StallWatch:
    """Return the watch after another reading. A server is stalled if requests only pile up."""
    before = watch.table.connections
    waiting = [item for item in table.connections.values() if item.is_unanswered]
    longest_s = max((item.received_ago_s for item in waiting), default=0.0)
    has_worked = any(_shows_work(before.get(key), item) for key, item in table.connections.items())
    # A connection that has gone may have been answered and closed between two readings.
    may_have_worked = any(
        item.is_unanswered and key not in table.connections for key, item in before.items()
    )
    active_at_s = now_s if has_worked or may_have_worked else watch.active_at_s
    # Older connections without a response are rather one-way streams, such as logs.
    recent_s = now_s - watch.began_at_s + _WATCH_DELAY_MAX_S
    has_pile_up = (
        any(item.is_queued for item in waiting)
        or sum(item.received_ago_s < recent_s for item in waiting) >= _PILE_UP_MIN
    )
    stall_begins = has_pile_up and now_s - active_at_s >= STALL_TIMEOUT_S
    stall_goes_on = was_stalled and not has_worked
    is_stalled = longest_s >= STALL_TIMEOUT_S and (stall_begins or stall_goes_on)
    return StallWatch(table, watch.began_at_s, active_at_s, longest_s if is_stalled else 0.0)


def _shows_work(before: InboundSocket | None, now: InboundSocket) -> bool:
    before = before or InboundSocket(now.port)
    has_closed = now.is_closed and not before.is_closed
    has_sent = now.sent_segments > before.sent_segments
    is_receiving = not now.is_queued and now.received_segments > before.received_segments > 0
    return has_closed or has_sent or is_receiving
