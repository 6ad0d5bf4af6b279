"""Nodes that have every image, for a scheduling loop without relays."""

import asyncio

from dray.scheduler.planning.reconcile.inputs.observed import ImageCheck


class PresentImages:
    """Confirms each image after the round that asked for it."""

    def __init__(self):
        self.checks = {}
        self._changed = asyncio.Event()

    def request(self, needs, _services):
        """Confirm the images."""
        if needs:
            self.checks = {**self.checks, **dict.fromkeys(sorted(needs), ImageCheck())}
            self._changed.set()

    async def wait_changed(self):
        """Wait for a confirmation."""
        await self._changed.wait()
        self._changed.clear()
