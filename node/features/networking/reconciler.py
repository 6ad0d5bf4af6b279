"""Reapplies the desired network configuration whenever the peers or the node's settings change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError
from dray.model import FactView
from dray.node.interfaces import NetworkConfig, ViewSource

__all__ = ["NetworkReconciler"]

# Each pass visits all members, and every endpoint change in the cluster creates a new view. A new
# peer's first container takes longer than this to start.
RECONCILE_INTERVAL_MIN_S: Final = 0.2
RETRY_INTERVAL_S: Final = 2.0


class NetworkReconciler:
    """Follows gossip and the node's configuration."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        """Follow nothing until `run`."""
        self._clock = clock
        self._log = log
        self._is_reconfigured = asyncio.Event()

    def mark_reconfigured(self) -> None:
        """Note that the node has another configuration."""
        self._is_reconfigured.set()

    async def run(
        self,
        source: ViewSource,
        wanted_by: Callable[[FactView], NetworkConfig],
        ensure: Callable[[NetworkConfig], Awaitable[None]],
    ) -> None:
        """Keep the network in its desired state; runs forever.

        Args:
            source: Provides the peers.
            wanted_by: Computes the desired network from a view and the node's configuration.
            ensure: Applies it; retried after a `DrayError`.
        """
        applied = None
        while True:
            self._is_reconfigured.clear()  # before it is read: what comes meanwhile counts
            view = source.view()
            desired = wanted_by(view)
            if desired != applied:
                try:
                    await ensure(desired)
                except DrayError as error:
                    self._log.warning("network is not ready", error=str(error))
                    applied = None  # it may be partly applied
                    await self._clock.sleep(RETRY_INTERVAL_S)
                    continue
                applied = desired
            await self._clock.sleep(RECONCILE_INTERVAL_MIN_S)
            await wait_for_first(source.wait_view(view.sequence), self._is_reconfigured.wait())
