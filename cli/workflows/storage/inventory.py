"""Queries nodes concurrently for the images and volumes that their engines store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, PermissionDenied, UsageError
from dray.model import NodeCondition

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import ProtectedVolume, ReplicatedVolume, StorageAnswer


CONCURRENT_REQUESTS_MAX: Final = 16
_RECORDS_TIMEOUT_S: Final = 5.0
_REACHABLE_CONDITIONS: Final = (NodeCondition.READY, NodeCondition.ISOLATED)


@dataclass(frozen=True, slots=True)
class StorageInventory:
    """Each node's storage by node name, and a message for each node that was skipped."""

    storage_by_node: dict[str, StorageAnswer]
    skipped_node_messages: tuple[str, ...] = ()


async def fetch_inventory(
    client: Client,
    names: Collection[str] = (),
    *,
    with_sizes: bool = False,
    with_records: bool = False,
) -> StorageInventory:
    """Ask nodes what they store.

    Args:
        names: The nodes; empty: all.
        with_records: For a skipped node, return the volumes that the cluster has recorded.

    Raises:
        UsageError: There is no such node.
    """
    known = {node.record.name: node for node in (await client.list_nodes()).nodes}
    if unknown := sorted(set(names) - known.keys()):
        raise UsageError(f"there is no node {unknown[0]}", hint="see `dray node ls`")
    semaphore = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)
    storage: dict[str, StorageAnswer] = {}
    missing: list[str] = []

    async def fetch_node_storage(name: str) -> None:
        async with semaphore:
            if not (reason := _describe_unreachable(known[name].condition)):
                try:
                    storage[name] = await client.list_storage(name, with_sizes=with_sizes)
                except DrayError as error:
                    reason = error.message
                else:
                    return
            # Without a leader every condition is unknown, and the call would only wait.
            can_read_records = with_records and known[name].condition is not NodeCondition.UNKNOWN
            if can_read_records and (recorded := await _fetch_recorded_storage(client, name)):
                storage[name] = recorded
                reason += "; its volumes are listed from the cluster's records"
            missing.append(f"{name} is skipped: {reason}")

    async with asyncio.TaskGroup() as group:
        for name in sorted(names or known):
            group.create_task(fetch_node_storage(name))
    return StorageInventory(dict(sorted(storage.items())), tuple(sorted(missing)))


def _describe_unreachable(condition: NodeCondition) -> str:
    """Return why a node cannot be asked; empty if it can."""
    if condition in _REACHABLE_CONDITIONS:
        return ""
    if condition is NodeCondition.AGENT_DOWN:
        return "its dray daemon is not running"
    if condition is NodeCondition.UNKNOWN:
        return "no leader is connected to it"
    return f"it is {condition.name.lower()}"


async def _fetch_recorded_storage(client: Client, node: str) -> StorageAnswer | None:
    """Return the data that the cluster has recorded for a node; None if it names none."""
    try:
        async with asyncio.timeout(_RECORDS_TIMEOUT_S):
            recorded = await client.list_storage(node, from_records=True)
    except DrayError, TimeoutError:  # there is no leader
        return None
    return recorded if recorded.volumes or recorded.directories else None


def report_skipped_nodes(
    context: Context, messages: Sequence[str], *, are_named: bool, has_results: bool
) -> ExitCode:
    """Warn about the nodes that a command has skipped, and return its exit status.

    It fails if the user has named such a node, or if its empty result would read as "there are
    none". Otherwise a node that is down for days would fail every list of the cluster.
    """
    for message in messages:
        context.warn(f"warning: {message}")
    is_unanswered = bool(messages) and (are_named or not has_results)
    return ExitCode.REFUSED if is_unanswered else ExitCode.CONVERGED


async def fetch_protected_volumes(client: Client, project: str) -> Sequence[ProtectedVolume]:
    """Return the volumes with a backup policy, or with backups by hand."""
    response = await _unless_denied(client.list_protected_volumes(project))
    return (*response.unscheduled, *response.volumes) if response else ()


async def fetch_replicated_volumes(
    client: Client, project: str
) -> tuple[Sequence[ReplicatedVolume], bool]:
    """Return the replicated volumes, and whether a leader has reported their replicas' ages."""
    response = await _unless_denied(client.list_replicated_volumes(project))
    return (response.volumes, response.header.is_observed) if response else ((), False)


async def _unless_denied[T](call: Awaitable[T]) -> T | None:
    """Return a call's response; None if the user may not ask."""
    try:
        return await call
    except PermissionDenied:  # a tenant gets an empty list of another project's volumes
        return None
