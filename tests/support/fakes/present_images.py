"""Nodes that have every image, for a scheduling loop without relays."""

import asyncio

from dray.cluster.node_messages import TaskLayer
from dray.scheduler.planning.reconcile.node_checks import (
    ImageCheck,
    ImageNeed,
    LayerNeed,
    ResponseCheck,
    ResponseNeed,
    RoleCheck,
    RoleNeed,
)


def confirm_all(needs):
    """Return the results of nodes that respond, have every image, and run no primary."""
    results = {
        ImageNeed: ImageCheck(),
        ResponseNeed: ResponseCheck.RESPONDED,
        RoleNeed: RoleCheck(),
    }
    return {
        need: TaskLayer(need.task_id) if isinstance(need, LayerNeed) else results[type(need)]
        for need in sorted(needs, key=repr)
    }


class PresentImages:
    """Confirms each image after the round that asked for it."""

    def __init__(self):
        self.checks = {}
        self._changed = asyncio.Event()

    def request(self, needs, _services):
        """Confirm the images."""
        if needs:
            self.checks = {**self.checks, **confirm_all(needs)}
            self._changed.set()

    async def wait_changed(self):
        """Wait for a confirmation."""
        await self._changed.wait()
        self._changed.clear()
