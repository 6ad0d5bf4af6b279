"""Gives services new anonymous volumes, for `up -V`."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from dray.cli.terminal.progress import progress_display
from dray.cli.workflows.services.selection import fetch_services
from dray.cli.workflows.storage.service_data import find_owner, find_volumes, remove_volumes
from dray.client import Write
from dray.deploy.waiting import name_services, wait_for_result
from dray.errors import DeployTimedOut, DrayError, FailedPrecondition
from dray.views import ChangeKind, WaitGoal, WaitOutcome, WaitQuery

if TYPE_CHECKING:
    import argparse

    from dray.cli.base.context import Context
    from dray.client import Client


async def discard_anonymous_volumes(
    client: Client, context: Context, args: argparse.Namespace, project: str, names: Collection[str]
) -> None:
    """Stop those of the services that have anonymous volumes, and remove the volumes.

    After an interruption the services stay stopped, and the same command continues.
    """
    volumes = await find_volumes(client, project, lambda volume: find_owner(volume) in names)
    deployed = await fetch_services(client, project)
    owners = sorted({find_owner(volume) for _, volume in volumes} & deployed.keys())
    if fixed := [name for name in owners if not deployed[name].record.spec.is_scalable]:
        raise FailedPrecondition(
            f"{fixed[0]} cannot be stopped to renew its anonymous volumes",
            hint=f"run `dray down {project}/{fixed[0]}` first",
        )
    if others := sorted({name for _, volume in volumes for name in volume.stopped_users}):
        raise FailedPrecondition(
            f"the container {others[0]} also has an anonymous volume that would be deleted",
            hint=f"run `docker rm {others[0]}` on its node",
        )
    if owners:
        context.warn(f"stopping {', '.join(owners)} to renew the anonymous volumes")
        write = Write(stop_grace_s=args.stop_timeout)
        reply = await client.scale_services(project, dict.fromkeys(owners, 0), write, is_stop=True)
        changes = name_services(owners, ChangeKind.REMOVED)  # only their containers must go
        query = WaitQuery(project, changes, reply.revision, WaitGoal.STOPPED, None, args.timeout)
        with progress_display(context) as show:
            result = await wait_for_result(client, query, show)
        if result.outcome is WaitOutcome.TIMED_OUT:
            raise DeployTimedOut(result.message, hint="repeat the command")
        for line in filter(None, dict.fromkeys((*result.failed_hooks, result.message))):
            context.warn(line)
    try:
        await remove_volumes(client, context, volumes)
    except DrayError:  # nothing will be deployed, so the services must not stay down
        counts = {name: deployed[name].record.spec.mode.replicas for name in owners}
        if running := {name: count for name, count in counts.items() if count}:
            await client.scale_services(project, running)
        raise
