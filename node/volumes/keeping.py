"""Keeps the cluster's unused volumes protected from `docker volume prune`."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.names import ClusterId
from dray.node.agent.tasks.task_table import ChangeSignal
from dray.node.runtime.interface import Runtime

__all__ = ["keep_unused_volumes"]

CHECK_INTERVAL_S: Final = 15.0  # `docker container prune` lifts the protection until then


async def keep_unused_volumes(
    runtime: Runtime, cluster_id: ClusterId, volumes_changed: ChangeSignal, log: Logger
) -> None:
    """Protect volumes that were created, restored or pruned of their keepers, until cancelled."""
    problem = ""
    while True:
        number = volumes_changed.version
        try:
            await runtime.keep_unused_volumes(cluster_id)
            problem = ""
        except DrayError as error:
            if error.message != problem:
                log.warning("volumes are not protected from pruning", error=error.message)
            problem = error.message
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHECK_INTERVAL_S):
                await volumes_changed.wait(number)
