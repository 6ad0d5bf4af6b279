"""Names the files in containers that a drain, a move or a conversion of volumes would discard."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Iterable
from typing import TYPE_CHECKING, Final

from dray.cluster.changed_files import PREVIEW_TIMEOUT_S, describe_discarded_files
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import (
        PlannedAction,
        PreviewDrainFilesResponse,
        PreviewVolumeFilesResponse,
        ReplicaFiles,
    )

_TIMEOUT_S: Final = PREVIEW_TIMEOUT_S + 3.0  # the client would wait longer for a leader
_CONCURRENT_PREVIEWS_MAX: Final = 8
_REBALANCING_RULE: Final = "so such a task stays, unless it moves with a replicated volume"
_UNKNOWN: Final = "it is unknown whether this leaves behind files outside the containers' mounts"


async def list_drain_warnings(client: Client, node: str) -> list[str]:
    """Return which files in a node's containers a drain discards; call this before it."""
    if (await client.get_node(node)).header.is_observed is False:  # the preview would only wait
        return [f"{_UNKNOWN}: there is no leader"]
    return await _list_warnings([client.preview_drain_files(node)])


async def list_reboot_warnings(client: Client, nodes: Iterable[str]) -> list[str]:
    """Return which files in containers the drains of a rolling reboot may discard."""
    return await _list_warnings(map(client.preview_drain_files, nodes))


async def list_rebalance_warnings(client: Client, moves: Iterable[PlannedAction]) -> list[str]:
    """Return which files in containers these moves of tasks discard."""
    slots_by_node = defaultdict(list)
    for move in moves:
        slots_by_node[move.from_node].append(move.slot)
    found = await _list_warnings(
        client.preview_drain_files(*item) for item in slots_by_node.items()
    )
    return [*found, _REBALANCING_RULE] if found else []


async def list_volume_warnings(client: Client, volumes: Iterable[tuple[str, str]]) -> list[str]:
    """Return which files in containers a move or a conversion of volumes discards.

    Args:
        volumes: The project and the name of each.
    """
    names = defaultdict(list)
    for project, name in volumes:
        names[project].append(name)
    return await _list_warnings(client.preview_volume_files(*item) for item in names.items())


async def _list_warnings(
    previews: Iterable[Awaitable[PreviewDrainFilesResponse | PreviewVolumeFilesResponse]],
) -> list[str]:
    replicas: list[ReplicaFiles] = []
    problems: set[str] = set()
    remaining = iter(previews)

    async def fetch() -> None:
        for preview in remaining:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    replicas.extend((await preview).replicas)
            except DrayError as error:
                problems.add(error.message)
            except TimeoutError:
                problems.add(f"the leader did not respond within {_TIMEOUT_S:g} s")

    await asyncio.gather(*(fetch() for _ in range(_CONCURRENT_PREVIEWS_MAX)))
    replicas.sort(key=lambda replica: replica.slot)
    warnings = describe_discarded_files(
        (f"{item.slot.project}/{item.slot.service}.{item.slot.slot}", item.files)
        for item in replicas
    )
    return [*warnings, f"{_UNKNOWN}: {min(problems)}"] if problems else warnings
