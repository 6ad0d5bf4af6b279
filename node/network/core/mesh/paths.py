"""Chooses the WireGuard endpoint of one peer from the replies to probes. Pure.

WireGuard itself follows the source of the last packet that it received. That endpoint stays while
it responds, unless it is relayed and a direct one responds steadily. If nothing responds, nothing
changes: the peer's daemon may be restarting while its kernel carries the traffic.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.addresses import HostPort
from dray.node.network.core.mesh.layout import is_relayed_address

__all__ = ["PathDecision", "PeerPaths", "choose_probe_interval_s"]

PROBE_INTERVAL_MIN_S: Final = 0.5
PROBES_PER_SECOND_MAX: Final = 100.0  # of one node, while all paths work
SLOW_INTERVAL_S: Final = 5.0  # for direct endpoints that do not respond, and for silent peers
SILENT_PEER_S: Final = 60.0
# In probe intervals: one missing reply makes it test the other paths, two make it leave.
DOUBTFUL_INTERVALS: Final = 1.5
BROKEN_INTERVALS: Final = 2.5
STEADY_REPLIES: Final = 3
CALLERS_MAX: Final = 3


def choose_probe_interval_s(peer_count: int) -> float:
    """Return the time between two probes of the path in use."""
    return max(PROBE_INTERVAL_MIN_S, peer_count / PROBES_PER_SECOND_MAX)


@dataclass(frozen=True, slots=True)
class PathDecision:
    """What to do for one peer now.

    Attributes:
        endpoint: What WireGuard's endpoint should be; None: none is known.
        probes: The endpoints to probe.
        round_trip_s: Of `endpoint`; None: it does not respond.
        is_searching: The endpoint has missed a probe, but the peer was heard recently.
    """

    endpoint: HostPort | None
    probes: tuple[HostPort, ...]
    round_trip_s: float | None
    is_searching: bool

    @property
    def is_relayed(self) -> bool:
        """Whether the endpoint is reached through a relay."""
        return self.endpoint is not None and is_relayed_address(self.endpoint.host)


@dataclass(slots=True)
class _Path:
    added_s: float
    probed_s: float = -math.inf
    confirmed_s: float = -math.inf  # when the newest probe that got a reply was sent
    replied_s: float = -math.inf
    round_trip_s: float = 0.0
    steady_replies: int = 0


class PeerPaths:
    """The candidate endpoints of one peer. Times are by the monotonic clock."""

    def __init__(self, now_s: float) -> None:
        """Know no endpoint yet."""
        self._paths: dict[HostPort, _Path] = {}
        self._offered: tuple[HostPort, ...] = ()
        self._callers: deque[HostPort] = deque(maxlen=CALLERS_MAX)
        self._heard_s = now_s

    def record_request(self, source: HostPort, offered: Iterable[HostPort], now_s: float) -> None:
        """Learn from a probe of the peer where it may be reached."""
        self._heard_s = now_s
        if is_relayed_address(source.host):
            self._offered = tuple(offered)
        elif source not in self._callers:
            self._callers.append(source)

    def record_reply(self, target: HostPort, sent_s: float, now_s: float) -> None:
        """Note the reply to a probe; a repeated or overtaken one is ignored."""
        path = self._paths.get(target)
        if path is None or not path.confirmed_s < sent_s <= now_s:
            return
        sample_s = now_s - sent_s
        # A busy daemon only ever adds to a sample, so a lower one counts at once.
        smoothed_s = min(sample_s, 0.875 * path.round_trip_s + 0.125 * sample_s)
        path.round_trip_s = smoothed_s if path.steady_replies else sample_s
        path.steady_replies += 1
        path.confirmed_s, path.replied_s, self._heard_s = sent_s, now_s, now_s

    def decide(
        self, known: Sequence[HostPort], current: HostPort | None, now_s: float, interval_s: float
    ) -> PathDecision:
        """Return the next step; call it once per `interval_s`.

        Args:
            known: The endpoints that follow from the configuration, the likeliest first.
            current: WireGuard's endpoint; None: it has none.
            now_s: The time.
            interval_s: See `choose_probe_interval_s`.
        """
        roamed = (current,) if current and not is_relayed_address(current.host) else ()
        self._paths = {
            endpoint: self._paths.get(endpoint) or _Path(now_s)
            for endpoint in (*known, *self._offered, *self._callers, *roamed)
        }
        since_s = now_s - BROKEN_INTERVALS * interval_s
        working = {at: path for at, path in self._paths.items() if path.replied_s >= since_s}
        responsive = {
            at for at in working if now_s - working[at].replied_s <= DOUBTFUL_INTERVALS * interval_s
        }
        for endpoint in self._paths.keys() - responsive:
            self._paths[endpoint].steady_replies = 0
        chosen = self._choose(current, working, since_s) or next(iter(known), None)
        probes = tuple(self._list_probes(chosen, responsive, now_s))
        for endpoint in probes:
            self._paths[endpoint].probed_s = now_s
        round_trip_s = working[chosen].round_trip_s if chosen in working else None
        is_searching = chosen not in responsive and now_s - self._heard_s < SILENT_PEER_S
        return PathDecision(chosen, probes, round_trip_s, is_searching)

    def _choose(
        self, current: HostPort | None, working: dict[HostPort, _Path], since_s: float
    ) -> HostPort | None:
        ranked = sorted(
            working, key=lambda at: (is_relayed_address(at.host), working[at].round_trip_s)
        )
        path = self._paths.get(current) if current else None
        if current is None or path is None or max(path.replied_s, path.added_s) < since_s:
            return next(iter(ranked), current)
        if not is_relayed_address(current.host):
            return current
        direct = (at for at in ranked if not is_relayed_address(at.host))
        return next((at for at in direct if working[at].steady_replies >= STEADY_REPLIES), current)

    def _list_probes(
        self, chosen: HostPort | None, responsive: set[HostPort], now_s: float
    ) -> Iterable[HostPort]:
        for endpoint, path in self._paths.items():
            is_due = now_s - path.probed_s >= SLOW_INTERVAL_S
            if chosen is None or chosen not in responsive:
                is_probed = is_due or now_s - self._heard_s < SILENT_PEER_S
            elif is_relayed_address(chosen.host) and not is_relayed_address(endpoint.host):
                is_probed = is_due or now_s - path.replied_s < SLOW_INTERVAL_S
            else:
                is_probed = endpoint == chosen
            if is_probed:
                yield endpoint
