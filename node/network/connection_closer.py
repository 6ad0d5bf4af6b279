"""Ends the connections of containers that are gone, also those whose other end only waits.

A scan deletes their conntrack entries, so that their next packet is reset, and a probe provokes
that packet (`core/tcp_probes.py`).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from dray.clock import Clock
from dray.node.network.core.tcp_probes import TcpProbe
from dray.node.network.linux.firewall import Firewall

# A conntrack scan takes 10 ms to seconds and holds up gossip's changes. So after each scan,
# removed endpoints are batched for a while: well below the minimum quarantine of an address.
CONNTRACK_TIME_SHARE_MAX: Final = 0.02
CONNTRACK_DELAY_MAX_S: Final = 1.0
# After the scan. A probe is repeated, because it, its response or the reset may be lost.
PROBE_DELAYS_S: Final = (0.0, 1.0, 5.0, 20.0, 60.0)
PROBES_MAX: Final = 65_536  # that wait for each delay; the oldest are dropped


class ConnectionCloser:
    """The scans and probes that are due. The attributes are addresses of containers.

    Attributes:
        ended: The next scan closes their connections.
        silent: Their node is silent, but their task is not replaced. If one is also in `ended`,
            only the connections that were balanced to it are closed.
        returned: Their node is back. They may have restarted meanwhile, so the next scan probes
            their connections.
    """

    def __init__(self, firewall: Firewall, clock: Clock) -> None:
        self._firewall = firewall
        self._clock = clock
        self.ended: set[str] = set()
        self.silent: set[str] = set()
        self.returned: set[str] = set()
        self._next_scan_at_s = -math.inf
        self._probes_by_delay: dict[float, deque[tuple[float, TcpProbe]]] = {
            delay_s: deque(maxlen=PROBES_MAX) for delay_s in PROBE_DELAYS_S
        }

    @property
    def due_at_s(self) -> float:
        """When `close` is next due (monotonic); infinite if never."""
        if self.ended or self.returned:
            return self._next_scan_at_s
        queues = self._probes_by_delay.values()
        return min((queue[0][0] for queue in queues if queue), default=math.inf)

    def close(self) -> None:
        """Scan if an address waits for it, and send the probes that are due; blocks.

        Raises:
            DrayError: The scan failed and stays due, or no probe can be sent.
        """
        if self.ended or self.returned:
            self._scan()
        now_s, due = self._clock.monotonic_s(), set()
        for queue in self._probes_by_delay.values():
            while queue and queue[0][0] <= now_s:
                due.add(queue.popleft()[1])
        if due:
            self._firewall.send_probes(due)

    def _scan(self) -> None:
        ended, returned = frozenset(self.ended), frozenset(self.returned)
        begin_s = self._clock.monotonic_s()
        self._next_scan_at_s = begin_s + CONNTRACK_DELAY_MAX_S  # if it fails
        probes = self._firewall.delete_conntrack_entries(
            ended, silent=ended & self.silent, returned=returned
        )
        self.ended -= ended
        self.returned -= returned
        end_s = self._clock.monotonic_s()
        self._next_scan_at_s = end_s + min(
            CONNTRACK_DELAY_MAX_S, (end_s - begin_s) / CONNTRACK_TIME_SHARE_MAX
        )
        for delay_s, queue in self._probes_by_delay.items():
            queue.extend((end_s + delay_s, probe) for probe in probes)
