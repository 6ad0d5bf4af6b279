"""Supplies the DNS service with gossip views that a test controls."""

from __future__ import annotations

import asyncio

from dray.model import FactView
from tests.support.clusters.dns import World


class Source:
    """Gossip, as far as the name server knows it: a world whose changes are announced."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._changed = asyncio.Condition()
        self._view: FactView = world.view()

    def view(self) -> FactView:
        """Return the newest view that was announced."""
        return self._view

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a newer view, once there is one."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._view.sequence > after_sequence)
            return self._view

    async def announce(self) -> None:
        """Let the world of now be the newest view."""
        async with self._changed:
            self._view = self.world.view()
            self._changed.notify_all()
