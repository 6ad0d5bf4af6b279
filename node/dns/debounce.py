"""Debounces endpoint updates to the DNS server while many containers start.

Each start is a change on every node of the cluster. Changes that only add endpoints are passed on
once a second; the loss of an endpoint, or the first one of a service, at once. The kernel's
firewall table follows gossip without this delay: it also admits new containers.
"""

from __future__ import annotations

from typing import Final

from dray.clock import Clock
from dray.daemon.tasks import wait_for_first
from dray.model import FactView
from dray.node.interfaces import ViewSource

ADDITIONS_DEBOUNCE_S: Final = 1.0
# Least time between two checks whether a delayed change has become urgent.
POLL_INTERVAL_S: Final = 0.05


class DebouncedViewSource:
    """A `ViewSource` for one reader that delays changes which only add endpoints."""

    def __init__(self, source: ViewSource, clock: Clock) -> None:
        """Take the views from another source."""
        self._source = source
        self._clock = clock
        self._last_delivered_view: FactView | None = None
        self._additions_delivered_at_s = float("-inf")

    def view(self) -> FactView:
        """Return the newest view."""
        self._last_delivered_view = self._source.view()
        return self._last_delivered_view

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a view with a higher sequence, once it is urgent or its delay is over."""
        newer = await self._source.wait_view(after_sequence)
        delivered = self._last_delivered_view
        if delivered is not None and delivered.sequence == after_sequence:
            newer = await self._debounce(delivered, newer)
        self._last_delivered_view = newer
        return newer

    async def _debounce(self, delivered: FactView, newer: FactView) -> FactView:
        """Return the newest view once its changes are due."""
        while newer.only_adds_since(delivered.sequence):
            if self._are_additions_due():
                self._additions_delivered_at_s = self._clock.monotonic_s()
                break
            await self._clock.sleep(POLL_INTERVAL_S)
            newer = await self._wait_newer_or_due(newer.sequence)
        return newer

    async def _wait_newer_or_due(self, after_sequence: int) -> FactView:
        """Return the newest view once there is another one, or once additions are due."""
        remaining_s = (
            self._additions_delivered_at_s + ADDITIONS_DEBOUNCE_S - self._clock.monotonic_s()
        )
        results = await wait_for_first(
            self._source.wait_view(after_sequence), self._clock.sleep(remaining_s)
        )
        return results[0] if 0 in results else self._source.view()

    def _are_additions_due(self) -> bool:
        return self._clock.monotonic_s() >= self._additions_delivered_at_s + ADDITIONS_DEBOUNCE_S
