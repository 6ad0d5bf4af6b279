"""Brings the bundle to each node from other nodes, before that node is told to stage it.

This only spares the managers' links. A node that it fails for gets its order all the same, and
downloads the bundle from a manager.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Mapping
from functools import partial
from typing import Final

from dray.cluster.relay_messages import BundleArchive, OpenRelay
from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.convert import CHUNK_BYTES_MAX
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.upgrades.bundles import BundleStore
from dray.scheduler.nodes.copies import LEADER, CopyOrder, create_copier
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.utils.polling import poll
from dray.utils.timeouts import cancel_and_wait

COPY_TIMEOUT_S: Final = 1_200.0  # a third of the time that staging may take
SYNC_TIMEOUT_S: Final = 30.0  # for a bundle that was uploaded to another manager
SYNC_POLL_INTERVAL_S: Final = 0.5


class BundleSpread:
    """The copies of bundles during one leader term."""

    def __init__(self, environment: SchedulerEnvironment, store: BundleStore | None) -> None:
        """Take this scheduler's bundles; without any, no order waits."""
        self._environment = environment
        self._store = store
        self._copier = create_copier(environment)
        self._copies: dict[tuple[NodeId, UpgradeOrder], asyncio.Task[None]] = {}

    async def release(self, orders: Mapping[NodeId, UpgradeOrder]) -> dict[NodeId, UpgradeOrder]:
        """Run a copy for each order that needs a bundle, and no other; return those to send now."""
        obsolete = [self._copies.pop(key) for key in self._copies.keys() - orders.items()]
        await cancel_and_wait(*obsolete)
        for key in orders.items():
            needs_bundle = key[1].step is UpgradeStep.STAGE and key[1].sha256
            if needs_bundle and self._store is not None and key not in self._copies:
                copy = self._copy(self._store, *key)
                self._copies[key] = asyncio.create_task(copy, name="bundle copy")
        waiting = {node_id for (node_id, _), task in self._copies.items() if not task.done()}
        return {node_id: order for node_id, order in orders.items() if node_id not in waiting}

    async def _copy(self, store: BundleStore, node_id: NodeId, order: UpgradeOrder) -> None:
        file, subject = BundleArchive(order.sha256, order.size_bytes), f"bundle {order.sha256}"
        copy = CopyOrder(
            subject,
            (node_id, OpenRelay(store_bundle=file)),
            sources=[(LEADER, partial(_read_in_pieces, store, order.sha256))],
            from_holders=[OpenRelay(send_bundle=file)],
        )
        async for _ in poll(self._environment.clock, SYNC_POLL_INTERVAL_S, SYNC_TIMEOUT_S):
            if await store.has(order.sha256):
                break
        try:
            async with asyncio.timeout(COPY_TIMEOUT_S):
                await self._copier.copy(copy)
        except (DrayError, TimeoutError) as error:
            self._environment.log.info(
                "bundle not copied; the node downloads it from a manager",
                node=node_id,
                error=str(error) or "timed out",
            )


async def _read_in_pieces(store: BundleStore, sha256: str) -> AsyncGenerator[bytes]:
    async with contextlib.aclosing(store.read(sha256)) as chunks:
        async for chunk in chunks:
            for start in range(0, len(chunk), CHUNK_BYTES_MAX):
                yield chunk[start : start + CHUNK_BYTES_MAX]
