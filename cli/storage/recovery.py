"""Implements `dray volume recover`, and keeps other commands from using stale volume copies."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING

from dray.cli.connection import open_client, print_warnings
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode, UsageError
from dray.cli.storage.replicas import find_replicated_volume, recover_from_replica
from dray.client import Write
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.views import StoredVolume

__all__ = ["recover_volume", "select_volume_copies"]


async def recover_volume(
    args: argparse.Namespace, context: Context, confirm: Callable[[str], None]
) -> ExitCode:
    """Replace the lost copy of a volume by a replica, give it up, or choose the current one.

    Args:
        args: The arguments.
        context: Where the command runs.
        confirm: Asks a question, and raises unless the answer is yes.
    """
    name, source = args.volume, args.source
    project, _, volume = name.partition("/")
    if not project or not volume:
        raise UsageError(f"{name} is not PROJECT/VOLUME", hint="see `dray volume ls`")
    async with open_client(context) as client:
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
                    f"instead: `dray volume recover {name} --from {plan.stale_nodes[0]}`"
                )
            confirm(f"Give up the data of {name} on {plan.previous_node}, and start empty?")
        elif source != plan.previous_node:
            confirm(
                f"Use the older copy of {name} on {source}, without the changes made on "
                f"{plan.previous_node}?"
            )
        reply = await client.recover_volume(project, volume, node=source)
    print_warnings(context, reply.header)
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
