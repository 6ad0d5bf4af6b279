"""Implements `dray volume failover`, the move of a replicated volume, and the choice of a copy."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.core.storage_pruning import volume_display_name
from dray.cli.terminal.transfer_progress import TransferDisplay
from dray.cli.views.volume_replicas import format_loss
from dray.cli.workflows.diagnostics.changed_files import list_volume_warnings
from dray.cli.workflows.storage.cancel_operation import note_if_interrupted
from dray.cli.workflows.storage.inventory import fetch_inventory, fetch_replicated_volumes
from dray.cli.workflows.wait.converged import find_exit_code, wait_and_report
from dray.client import Client, Write
from dray.deploy.waiting import name_services
from dray.errors import (
    DrayError,
    ErrorCode,
    FailedPrecondition,
    NotFound,
    PeerMisbehaved,
    Unavailable,
    UsageError,
)
from dray.views import ChangeKind, WaitQuery, WriteKind

if TYPE_CHECKING:
    from dray.views import (
        PromoteReplicaResponse,
        RecoverVolumeResponse,
        ReplicatedVolume,
        StoredVolume,
    )

    _Plan = tuple[ReplicatedVolume, PromoteReplicaResponse]  # a volume, and its group's failover


async def find_replicated_volume(client: Client, name: str) -> ReplicatedVolume | None:
    """Return the replicated volume PROJECT/KEY, or with that Docker name; None: there is none."""
    project, _, key = name.partition("/") if "/" in name else ("", "", name)
    if key.startswith("/") or name.startswith("/") or not key:  # a bind mount
        return None
    volumes, _ = await fetch_replicated_volumes(client, project)
    for volume in volumes:
        if volume.name == key or (project and volume.volume == key):
            return volume
    return None


async def move_replicated_volume(
    client: Client, context: Context, volume: ReplicatedVolume, node: str
) -> ExitCode:
    """Move a volume while its services run; they stop for the last changes only."""
    if volume.node != node:
        for warning in await list_volume_warnings(client, [(volume.project, volume.volume)]):
            context.warn(f"warning: {warning}")
    result = await move_group(client, context, volume, node)
    return await wait_for_services(client, context, volume.project, result.services)


async def move_group(
    client: Client, context: Context, volume: ReplicatedVolume, node: str
) -> PromoteReplicaResponse:
    """Move a replicated volume and those that share a service with it, and print their names."""
    result = await _promote(client, context, volume, node, Write(), is_recovery=False)
    for name in result.volumes:
        print(f"{name} is on {result.node} now", file=context.out, flush=True)
    return result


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
            error.hint = f"restore a backup, or start empty: `dray volume failover {name} --empty`"
        raise
    return await _recover(client, context, [(volume, plan)], confirm)


async def recover_project(
    client: Client, context: Context, project: str, node: str, confirm: Callable[[str], None]
) -> ExitCode:
    """Promote the replicas of all lost volumes of a project, after one question."""
    volumes, _ = await fetch_replicated_volumes(client, project)
    if node and not any(replica.node == node for volume in volumes for replica in volume.replicas):
        return await _choose_project_copies(client, context, project, node, confirm)
    plans: list[_Plan] = []
    errors = []
    for volume in volumes:
        if any(f"{project}/{volume.volume}" in plan.volumes for _, plan in plans):
            continue
        try:
            plans.append((volume, await _preview(client, context, volume, node, plans)))
        except DrayError as error:
            if not _is_not_lost(error):
                errors.append(error)
                context.warn(
                    f"warning: {project}/{volume.volume} cannot fail over: {error.message}"
                )
    if not plans:
        state = "that can fail over" if errors else "that is lost"
        raise FailedPrecondition(
            f"project {project} has no replicated volume {state}", hint="see `dray volume ls`"
        )
    status = await _recover(client, context, plans, confirm)
    return ExitCode.REFUSED if errors else status


async def _choose_project_copies(
    client: Client, context: Context, project: str, node: str, confirm: Callable[[str], None]
) -> ExitCode:
    """Make a node's copies of a project's volumes the current ones, after one question."""
    inventory = await fetch_inventory(client, [node])
    if inventory.skipped_node_messages:
        raise Unavailable("; ".join(inventory.skipped_node_messages), hint="see `dray node ls`")
    plans: dict[str, RecoverVolumeResponse] = {}
    for storage in inventory.storage_by_node.values():
        for volume in (volume for volume in storage.volumes if volume.project == project):
            with contextlib.suppress(NotFound):  # no service has used it, as with replaced data
                plans[volume_display_name(volume)] = await client.recover_volume(
                    project, volume.name, Write(dry_run=True), node=node
                )
    if not plans:
        raise NotFound(f"{node} has no copy of a volume of {project}", hint="see `dray volume ls`")
    if replaced := {name: p.previous_node for name, p in plans.items() if p.previous_node != node}:
        confirm(
            f"Use the copy of {', '.join(replaced)} on {node}, without the changes made on "
            f"{', '.join(sorted(set(replaced.values())))}?"
        )
    for name, plan in plans.items():
        await client.recover_volume(project, plan.volume, node=node)
        print(f"{name} uses the copy on {node} now", file=context.out)
    print(f"no copy was deleted; `dray ps -p {project}` shows the tasks", file=context.out)
    return ExitCode.CONVERGED


async def _preview(
    client: Client, context: Context, volume: ReplicatedVolume, node: str, plans: Sequence[_Plan]
) -> PromoteReplicaResponse:
    """Return the failover of a volume; without `node`, it follows the others of its lost node."""
    promote = partial(
        _promote, client, context, volume, write=Write(dry_run=True), is_recovery=True
    )
    shared = next((plan.node for _, plan in plans if plan.previous_node == volume.node), "")
    if shared and not node:
        with contextlib.suppress(DrayError):  # another node may have a usable replica
            return await promote(shared)
    return await promote(node)


def _is_not_lost(error: DrayError) -> bool:
    return "current_node" in error.context


def _explain_refusal(plan: PromoteReplicaResponse, error: DrayError) -> str:
    node = error.context.get("current_node", plan.previous_node)
    if node == plan.previous_node:
        return error.message
    return f"it has failed over to {node} meanwhile; `dray events` states what that lost"


async def _recover(
    client: Client, context: Context, plans: Sequence[_Plan], confirm: Callable[[str], None]
) -> ExitCode:
    """Ask, promote the replicas, and wait for their services. One failure stops no other."""
    for node in sorted({plan.previous_node for _, plan in plans if plan.loss_max_s is None}):
        context.warn(
            f"warning: no lease has stopped {node}: unless it is switched off or has "
            "lost the volume, its services may still be writing"
        )
    parts = (
        f"the replica of {', '.join(plan.volumes)} on {plan.node}, and lose {format_loss(plan)}"
        for _, plan in plans
    )
    confirm(f"Use {'; and '.join(parts)}?")
    services: list[str] = []
    has_failed = False
    for volume, plan in plans:
        services += plan.services
        try:
            result = await _promote(client, context, volume, plan.node, Write(), is_recovery=True)
        except DrayError as error:
            if len(plans) == 1:
                raise
            has_failed |= not _is_not_lost(error)
            context.warn(f"warning: {', '.join(plan.volumes)}: {_explain_refusal(plan, error)}")
            continue
        for name in result.volumes:
            loss = format_loss(result)
            print(f"{name} is on {result.node} now, without {loss}", file=context.out)
    print("no copy was deleted", file=context.out)
    if has_failed:
        return ExitCode.REFUSED
    return await wait_for_services(client, context, plans[0][0].project, services)


async def wait_for_services(
    client: Client, context: Context, project: str, services: Sequence[str]
) -> ExitCode:
    """Wait until the services are healthy on the volume's new node."""
    if not services:
        return ExitCode.CONVERGED
    context.out.flush()
    query = WaitQuery(
        project, name_services(services, ChangeKind.UNCHANGED), kind=WriteKind.SCALING
    )
    return find_exit_code(await wait_and_report(client, context, query))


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


async def recover_volume(
    args: argparse.Namespace, context: Context, confirm: Callable[[str], None]
) -> ExitCode:
    """Replace the lost copy of a volume by a replica, give it up, or choose the current one.

    Args:
        confirm: Asks a question, and raises unless the answer is yes.
    """
    name, source = args.volume, args.source
    project, _, volume = name.partition("/")
    is_project = bool(project) and project == name and not args.empty
    if not is_project and not (project and volume):
        raise UsageError(f"{name} is not PROJECT/VOLUME", hint="see `dray volume ls`")
    async with open_client(context) as client:
        if is_project:
            return await recover_project(client, context, project, source, confirm)
        replicated = None if args.empty else await find_replicated_volume(client, name)
        holders = [replica.node for replica in replicated.replicas] if replicated else []
        if replicated and holders and source in ("", *holders):
            return await recover_from_replica(client, context, replicated, source, confirm)
        plan = await client.recover_volume(project, volume, Write(dry_run=True), node=source)
        if not source:
            if plan.replica_nodes and not args.empty:
                raise FailedPrecondition(
                    f"{name} has a replica on {', '.join(plan.replica_nodes)}, which can be used "
                    "only while its project declares the volume",
                    hint="run `dray up -d` and then this command; or start empty with --empty",
                )
            if plan.stale_nodes:
                context.warn(
                    f"older copies of {name} are on {', '.join(plan.stale_nodes)}; to use one "
                    f"instead: `dray volume failover {name} --from {plan.stale_nodes[0]}`"
                )
            context.warn(
                f"warning: the services of {name} would start empty, without any of their data; "
                f"if {plan.previous_node} is down and can come back, start it instead"
            )
            confirm(f"Give up the data of {name} on {plan.previous_node}, and start empty?")
        elif source != plan.previous_node:
            confirm(
                f"Use the older copy of {name} on {source}, without the changes made on "
                f"{plan.previous_node}?"
            )
        reply = await client.recover_volume(project, volume, node=source)
    if source:
        print(f"{name} uses the copy on {source} now", file=context.out)
    else:
        print(
            f"{name} on {reply.previous_node} is given up: it starts empty with its next task",
            file=context.out,
        )
    print(f"no copy was deleted; `dray ps -p {project}` shows the tasks", file=context.out)
    return ExitCode.CONVERGED


def select_volume_copies(
    name: str, copies: list[tuple[str, StoredVolume]], *, is_named: bool, is_removal: bool
) -> list[tuple[str, StoredVolume]]:
    """Return the copies of a volume that a command means, each with its node.

    Args:
        name: The volume, as the user wrote it.
        copies: All copies that nodes have listed; at least one.
        is_named: The user has named the nodes.
        is_removal: The command removes data, so it never chooses by itself.

    Raises:
        UsageError: Only stale copies were found, and no node is named.
    """
    current = [(node, volume) for node, volume in copies if not volume.is_stale]
    if is_named or (is_removal and current):
        return copies
    if not current:
        node = copies[0][0]
        raise UsageError(
            f"only a stale copy of {name} was found, on {node}",
            hint=f"add --node {node} if you mean that one; see `dray volume ls`",
        )
    return current
