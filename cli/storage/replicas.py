"""Implements `dray volume move` and `dray volume recover` for replicated volumes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from dray.cli.command_line.arguments import DEFAULT_WAIT_TIMEOUT
from dray.cli.console.transfer import TransferDisplay
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode
from dray.cli.storage.inventory import fetch_replicated_volumes
from dray.cli.storage.operations import note_if_interrupted
from dray.cli.views.replicas import format_loss
from dray.cli.wait.converged import wait_and_report_outcome
from dray.client import Client, Write
from dray.deploy.rollout.progress import RolloutTracker
from dray.errors import DrayError, ErrorCode, PeerMisbehaved
from dray.units import parse_duration

if TYPE_CHECKING:
    from dray.views import PromoteReplicaResponse, ReplicatedVolume

__all__ = ["find_replicated_volume", "move_replicated_volume", "recover_from_replica"]


async def find_replicated_volume(client: Client, name: str) -> ReplicatedVolume | None:
    """Return the replicated volume PROJECT/KEY, or with that Docker name; None: there is none."""
    project, _, key = name.rpartition("/")
    if "/" in project or not key:  # a bind mount
        return None
    for volume in await fetch_replicated_volumes(client, project):
        if volume.name == key or (project and volume.volume == key):
            return volume
    return None


async def move_replicated_volume(
    client: Client, context: Context, volume: ReplicatedVolume, node: str
) -> ExitCode:
    """Move a volume while its services run; they stop for the last changes only."""
    result = await _promote(client, context, volume, node, Write(), is_recovery=False)
    for name in result.volumes:
        print(f"{name} is on {result.node} now", file=context.out)
    return await _wait_for_services(client, context, volume.project, result)


async def recover_from_replica(
    client: Client,
    context: Context,
    volume: ReplicatedVolume,
    node: str,
    confirm: Callable[[str], None],
) -> ExitCode:
    """Show what the best replica, or that on a node, lacks; ask; and promote it."""
    try:
        plan = await _promote(client, context, volume, node, Write(dry_run=True), is_recovery=True)
    except DrayError as error:
        if error.code is ErrorCode.NOT_FOUND:
            name = f"{volume.project}/{volume.volume}"
            error.hint = f"restore a backup, or start empty: `dray volume recover {name} --empty`"
        raise
    if plan.loss_max_s is None:
        context.warn(
            f"warning: no lease has stopped {plan.previous_node}: unless it is switched off or has "
            "lost the volume, its services may still be writing"
        )
    names = ", ".join(plan.volumes)
    confirm(f"Use the replica of {names} on {plan.node}, and lose {format_loss(plan)}?")
    result = await _promote(client, context, volume, plan.node, Write(), is_recovery=True)
    for name in result.volumes:
        print(f"{name} is on {result.node} now, without {format_loss(result)}", file=context.out)
    print("no copy was deleted", file=context.out)
    return await _wait_for_services(client, context, volume.project, result)


async def _wait_for_services(
    client: Client, context: Context, project: str, result: PromoteReplicaResponse
) -> ExitCode:
    """Wait until the services are healthy on the volume's new node."""
    if not result.services:
        return ExitCode.CONVERGED
    context.out.flush()
    progress = RolloutTracker(dict.fromkeys(result.services, 0), is_scaling=True)
    timeout_s = parse_duration(DEFAULT_WAIT_TIMEOUT)
    return await wait_and_report_outcome(client, context, project, progress, timeout_s)


async def _promote(
    client: Client,
    context: Context,
    volume: ReplicatedVolume,
    node: str,
    write: Write,
    *,
    is_recovery: bool,
) -> PromoteReplicaResponse:
    responses = client.promote_replica(
        volume.project, volume.name, write, node=node, is_recovery=is_recovery
    )
    result = None
    name = f"{volume.project}/{volume.volume}"
    with note_if_interrupted(context, name), TransferDisplay(context, name) as display:
        async with contextlib.aclosing(responses):
            async for response in responses:
                display.show(response.progress)
                result = response if response.progress is None else result
    if result is None:
        raise PeerMisbehaved("the leader sent no result", hint="see `dray volume ls`")
    return result
