"""Estimates from the kernel's TCP counters which connections carry a running request.

A service's last replica gets new connections until its stop signal, and pools never close theirs,
so it cannot wait for none to be left. It waits for the requests that ran when its stop began, and
for later ones that are slow. It serves meanwhile: a wrong guess delays an update, but the gap
between two containers stays the same.

A response that pauses after its first bytes looks like an idle connection. Behind the cluster's
proxy, which closes idle connections within seconds, it is waited for all the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

SLOW_REQUEST_S: Final = 1.0
STREAM_LENGTH_MIN_S: Final = 0.5  # from the request to the last data: more may follow
STREAM_PAUSE_MAX_S: Final = 3.0  # between two parts of such a response


@dataclass(frozen=True, slots=True)
class TcpConnection:
    """A client's connection to a container. Times are multiples of a kernel tick, up to 10 ms.

    Attributes:
        socket_id: The kernel's cookie, which is never reused.
        received_segments: Segments with data from the client.
        sent_segments: Segments with data to the client.
        received_ago_s: Since the last of the former, or since it was established.
        sent_ago_s: Since the last of the latter, or since it was established.
        acknowledged_ago_s: Since the client's last segment of any kind.
        queued_bytes: Not yet read by the server, or not yet acknowledged by the client.
    """

    socket_id: int
    received_segments: int
    sent_segments: int
    received_ago_s: float
    sent_ago_s: float
    acknowledged_ago_s: float
    queued_bytes: int = 0

    @property
    def is_busy(self) -> bool:
        """Whether the client waits for a response, or is receiving one."""
        if self.queued_bytes:
            return True
        if self.received_ago_s == self.sent_ago_s:  # in one tick: a response is acknowledged later
            is_unacknowledged = self.acknowledged_ago_s == self.received_ago_s
            return is_unacknowledged and self.received_segments > self.sent_segments
        length_s = self.received_ago_s - self.sent_ago_s
        is_stream = length_s >= STREAM_LENGTH_MIN_S and self.sent_ago_s < STREAM_PAUSE_MAX_S
        return length_s < 0 or is_stream


def has_running_request(
    connections: Iterable[TcpConnection], first: Mapping[int, TcpConnection], *, is_proxied: bool
) -> bool:
    """Return whether a stopping container has a request to wait for.

    Args:
        connections: Its connections now.
        first: Those when its stop began, by socket id.
        is_proxied: The cluster's proxies send it requests.
    """
    for connection in connections:
        before = first.get(connection.socket_id)
        is_same_request = before is not None and (
            connection.received_segments == before.received_segments
            or connection.sent_segments == before.sent_segments
        )
        if is_same_request and is_proxied:
            return True
        if connection.is_busy and (is_same_request or connection.received_ago_s >= SLOW_REQUEST_S):
            return True
    return False
