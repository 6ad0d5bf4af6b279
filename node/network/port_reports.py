"""Reports to the leader which ports this node publishes, and which ones other programs hold."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.port_ranges import expand_short_ranges
from dray.cluster.port_reports import PortQuery, PortReport, ServicePorts
from dray.daemon.tasks import wait_for_first
from dray.errors import AlreadyExists
from dray.model import PortProtocol
from dray.node.network.core.busy_ports import BusyPortTracker
from dray.node.network.linux.port_claims import PortClaim, PortClaims

PROBE_INTERVAL_S: Final = 1.0
BUSY_PORTS_MAX: Final = 256  # in one report


class PortReporter:
    """The ports in the table as last written."""

    def __init__(self, claims: PortClaims, clock: Clock) -> None:
        self._claims = claims
        self._clock = clock
        self._services: tuple[ServicePorts, ...] = ()
        self._default_address = ""
        self._tracker: BusyPortTracker[PortClaim] = BusyPortTracker()
        self._changed = asyncio.Event()

    def record_write(self, services: tuple[ServicePorts, ...], default_address: str) -> None:
        """Record the ports of a table that the kernel has accepted."""
        if (services, default_address) != (self._services, self._default_address):
            self._services, self._default_address = services, default_address
            self._changed.set()

    async def send_reports(self, send: Callable[[PortReport], Awaitable[None]]) -> None:
        """Send the report on one stream, and again when it changes, until cancelled."""
        sent = None
        while True:
            self._changed.clear()
            busy = await self._find_busy_ports()
            if (report := PortReport(self._services, busy, self._default_address)) != sent:
                await send(report)
                sent = report
            await wait_for_first(self._changed.wait(), sleep_in_step(self._clock, PROBE_INTERVAL_S))

    async def require_free(self, query: PortQuery) -> None:
        """Probe ports twice, since a connection or an exiting process holds one only briefly.

        Raises:
            AlreadyExists: Another program holds one.
        """
        busy = {
            PortClaim(port.protocol.name.lower(), port.listens_on, port.published, port.count)
            for port in expand_short_ranges(query.ports)
            if port.protocol in (PortProtocol.TCP, PortProtocol.UDP)
        }
        busy -= set(await asyncio.to_thread(self._claims.list_not_busy, busy))
        if busy:
            await self._clock.sleep(PROBE_INTERVAL_S)
            busy -= set(await asyncio.to_thread(self._claims.list_not_busy, busy))
        if busy:
            raise AlreadyExists(f"port {min(busy)} is used by another program")

    async def _find_busy_ports(self) -> tuple[str, ...]:
        """Probe without claiming: a program that restarts should get its port back."""
        refused = self._claims.take_refused()
        ports = refused.union(self._tracker.ports)
        freed = await asyncio.to_thread(self._claims.list_not_busy, ports) if ports else ()
        busy = self._tracker.advance(refused, freed, self._clock.monotonic_s())
        return tuple(map(str, sorted(busy)[:BUSY_PORTS_MAX]))
