"""Views of gossip that a test makes itself."""

from __future__ import annotations

import asyncio

from dray.model import FactView, ServiceKey
from dray.node.gossip.core.facts.store import FactStore
from tests.contract.facts.builders import WEB, member, service_fact


class Gossip:
    """A source whose views the test makes."""

    def __init__(self) -> None:
        """Begin with two nodes that publish nothing."""
        self.store = FactStore()
        self._changed = asyncio.Condition()
        self._version = 0
        self.store.put_member(member("a"))
        self.store.put_member(member("b"))
        self._view: FactView = self.store.view()

    def view(self) -> FactView:
        """Return the newest view."""
        return self._view

    async def wait_view(self, after_sequence: int) -> FactView:
        """Return a newer view."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._view.sequence > after_sequence)
        return self._view

    async def publish(self, node: str, *slots: int, service: ServiceKey = WEB) -> None:
        """Let a node publish these slots, and nothing else, of a service."""
        self._version += 1
        fact = service_fact(node, *slots, service=service, version=self._version)
        self.store.merge(fact, 0.0)
        await self.tell()

    async def tell(self) -> None:
        """Show what the store has."""
        async with self._changed:
            self._view = self.store.view()
            self._changed.notify_all()
