"""Tells the machine's network what it should be, whenever peers or configuration change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dray.clock import Clock
from dray.errors import DrayError
from dray.log import Logger
from dray.model import FactView
from dray.node.interfaces import NetworkConfig, ViewSource
from dray.tasks import first_of

__all__ = ["NetworkKeeper"]

# A look goes through all members, and every changed endpoint of the cluster makes a new view. A
# new peer's first container takes longer to start than this.
LOOK_PAUSE_S: Final = 0.2
RETRY_S: Final = 2.0


class NetworkKeeper:
    """Follows gossip and the node's configuration."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        """Follow nothing until `run`."""
        self._clock = clock
        self._log = log
        self._is_reconfigured = asyncio.Event()

    def reconfigured(self) -> None:
        """Note that the node has another configuration."""
        self._is_reconfigured.set()

    async def run(
        self,
        source: ViewSource,
        wanted_by: Callable[[FactView], NetworkConfig],
        ensure: Callable[[NetworkConfig], Awaitable[None]],
    ) -> None:
        """Keep the network as it is wanted; runs forever.

        Args:
            source: Knows the peers.
            wanted_by: Returns what the network should be, with the node's present configuration.
            ensure: Makes it so. After a `DrayError` it is called again.
        """
        made = None
        while True:
            self._is_reconfigured.clear()  # before it is read: what comes meanwhile counts
            view = source.view()
            wanted = wanted_by(view)
            if wanted != made:
                try:
                    await ensure(wanted)
                except DrayError as error:
                    self._log.warning("network is not ready", error=str(error))
                    made = None  # a part of it may be there
                    await self._clock.sleep(RETRY_S)
                    continue
                made = wanted
            await self._clock.sleep(LOOK_PAUSE_S)
            await first_of(source.wait_view(view.sequence), self._is_reconfigured.wait())
