"""Keeps the TUI's cluster state up to date from a watch stream."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from dray.clock import SystemClock
from dray.errors import DrayError
from dray.views import WatchKind

if TYPE_CHECKING:
    from dray.cli.dashboard.core.cluster_state import ClusterState
    from dray.client import Client


async def follow_cluster(
    cluster: ClusterState, client: Client, project: str = "", told: Callable[[], None] | None = None
) -> None:
    """Watch the cluster and apply every update.

    Args:
        project: Only this project; empty for all.
        told: Called after each update.

    Raises:
        DrayError: The watch was refused. An unreachable cluster is retried.
    """
    clock = SystemClock()

    def lose(error: DrayError) -> None:
        cluster.mark_disconnected(error.message, clock.unix_s())

    kinds = [WatchKind.PROJECT, WatchKind.SERVICE, WatchKind.TASK, WatchKind.NODE]
    async for reply in client.watch(
        kinds, project, with_usage=True, is_patient=True, with_environment=False, on_break=lose
    ):
        cluster.apply_response(reply, clock.unix_s())
        if told is not None:
            told()
