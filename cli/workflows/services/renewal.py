"""Gives services new anonymous volumes, for `up -V`."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING

from dray.cli.terminal.status_line import StatusLine
from dray.cli.workflows.services.selection import fetch_services
from dray.cli.workflows.storage.service_data import find_owner, find_volumes, remove_volumes
from dray.client import Write
from dray.deploy.removed import wait_until_tasks_gone
from dray.errors import DeployTimedOut, DrayError, FailedPrecondition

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
            hint=f"`dray import compose {project} --finish` removes those of Compose",
        )
    if owners:
        context.warn(f"stopping {', '.join(owners)} to renew the anonymous volumes")
        write = Write(stop_grace_s=args.stop_timeout)
        await client.scale_services(project, dict.fromkeys(owners, 0), write, is_stop=True)
        try:
            async with asyncio.timeout(args.timeout):
                with StatusLine(context.err) as line:
                    await wait_until_tasks_gone(client, project, owners, line.show)
        except TimeoutError:
            text = f"{', '.join(owners)}: still stopping after {args.timeout:g} s"
            raise DeployTimedOut(text, hint="repeat the command") from None
    try:
        await remove_volumes(client, context, volumes)
    except DrayError:  # nothing will be deployed, so the services must not stay down
        counts = {name: deployed[name].record.spec.mode.replicas for name in owners}
        if running := {name: count for name, count in counts.items() if count}:
            await client.scale_services(project, running)
        raise
