"""Winds the node down when its daemon is stopped, or its host shuts down."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from dray.errors import DrayError
from dray.node.daemon.node import Node
from dray.node.system.host_shutdown import (
    HostShutdownKind,
    detect_host_shutdown,
    extend_stop_timeout,
)

LAST_SNAPSHOTS_REQUEST_TIMEOUT_S: Final = 10.0


async def shut_down(node: Node, is_upgrading: Callable[[], Awaitable[bool]]) -> None:
    """Let tasks move away if configured, and stop them if the host stops; all loops still run."""
    drain_s = node.settings.drain_on_stop_s
    if drain_s > 0 and not await is_upgrading():
        node.log.info("waiting for tasks to move away", duration_ms=drain_s * 1000)
        await node.session.drain_and_leave(drain_s)
        await node.gossip.leave()
    if (stop := await detect_host_shutdown()) is not None:
        # In a task that is not being cancelled, or Python 3.11.2 would raise no timeouts.
        await asyncio.create_task(_stop_containers(node, stop), name="host shutdown")
    elif node.session.connection is not None:
        await asyncio.create_task(node.agent.singletons.renew_before_exit(), name="leases")


async def _stop_containers(node: Node, stop: HostShutdownKind) -> None:
    """Stop all containers until the host boots, and send their last writes to replicas."""
    node.log.info("the host is shutting down: stopping its containers", reason=stop.name)
    node.is_stopping_containers = True
    async with extend_stop_timeout():
        try:
            await node.agent.stop_all_containers()
        except DrayError as error:
            node.log.warning("not all containers were stopped", error=str(error))
        # Not awaited to its end: a stalled disk would delay even its cancellation.
        request = asyncio.create_task(_request_last_snapshots(node), name="last snapshots")
        await asyncio.wait({request}, timeout=LAST_SNAPSHOTS_REQUEST_TIMEOUT_S)
        request.cancel()
        if stop is HostShutdownKind.RESTART:
            await node.session.announce_reboot()
        if behind := await node.replicas.last_snapshots.wait():
            node.log.warning("replicas may lack the last writes", volume=", ".join(behind))


async def _request_last_snapshots(node: Node) -> None:
    """Have the leader replicate the node's volumes now; it reads that in the next Hello."""
    with contextlib.suppress(DrayError):  # a broken pool sends nothing
        if names := await node.replicas.list_replicated():
            node.replicas.last_snapshots.begin(names)
            node.awaits_last_snapshots = True
            await node.session.reconnect()
