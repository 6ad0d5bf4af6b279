"""Waits briefly for a deployment's volumes to get the replicas that its files ask for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from dray.clock import Clock
from dray.cluster.protection_gaps import describe_gap, lacks_only_a_node
from dray.model import ProjectSpec
from dray.scheduler.features.waits.core.endings import list_replicated_keys
from dray.utils.polling import poll
from dray.views import ReplicatedVolume

VERDICT_TIMEOUT_S: Final = 8.0  # enough for a small first transfer; a large one is not awaited
STALE_PROBLEM_S: Final = 2.0  # a problem may be from before the deployment for this long
_POLL_INTERVAL_S: Final = 0.25


async def check_protection(
    list_volumes: Callable[[], Awaitable[Sequence[ReplicatedVolume]]],
    project: ProjectSpec,
    clock: Clock,
    *,
    wait: bool,
) -> list[str]:
    """Return a warning for each volume with `copies` that is less protected than it should be.

    Args:
        wait: Wait until each is protected or has a problem, at most `VERDICT_TIMEOUT_S`.
    """
    if not (keys := list_replicated_keys(project)):
        return []
    async for waited_s in poll(clock, _POLL_INTERVAL_S, VERDICT_TIMEOUT_S):
        volumes = {volume.volume: volume for volume in await list_volumes()}
        gaps = {key: gap for key in keys if (gap := describe_gap(volumes.get(key)))}
        awaited = [item for item in map(volumes.get, gaps) if not lacks_only_a_node(item)]
        is_final = waited_s >= STALE_PROBLEM_S and all(item and item.problem for item in awaited)
        if not awaited or not wait or is_final:
            break
    return [
        f"volume {project.name}/{key} is not protected as its file asks: {gap} "
        f"(see `dray volume ls -p {project.name}`)"
        for key, gap in gaps.items()
    ]
