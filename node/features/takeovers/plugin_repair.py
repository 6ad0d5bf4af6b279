"""Keeps every Compose of an imported server covered, and reports those that are not."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.machine.compose_plugin import ComposePlugin
from dray.node.daemon.node import Node
from dray.node.system.path_watcher import PathWatcher
from dray.node.system.signals import wait_at_most

CHECK_INTERVAL_S: Final = 300.0  # for changes without an event
RETRY_INTERVAL_S: Final = 30.0
SETTLE_S: Final = 0.5  # an installation has several steps, and no user may keep the node busy


async def repair_plugin(node: Node, plugin: ComposePlugin) -> None:
    """Repair after each change, until the host has no imported project of this cluster."""
    # `dray dev` may run a node of another cluster on the same host. A damaged record names none.
    own = (node.cluster_id, "")
    while any(one.cluster_id in own for one in await asyncio.to_thread(plugin.list_projects)):
        with contextlib.closing(PathWatcher()) as watcher:
            await asyncio.to_thread(watcher.add, await asyncio.to_thread(plugin.list_watched_paths))
            uncovered = await asyncio.to_thread(plugin.refresh)
            node.host.faults.replace_uncovered_programs(uncovered)
            await wait_at_most(watcher.wait(), RETRY_INTERVAL_S if uncovered else CHECK_INTERVAL_S)
        await node.clock.sleep(SETTLE_S)
    node.host.faults.replace_uncovered_programs(())
