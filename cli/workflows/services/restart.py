"""Writes the restart of services, with the edits of the files that they have copies of."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cli.workflows.services.databases import confirm_deleted_databases
from dray.errors import DrayError
from dray.model import ProjectSpec, ServiceSpec
lazy from dray.deploy.images.previous_images import keep_images
lazy from dray.deploy.images.rebuilt_tags import find_rebuilds

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client, Write
    from dray.views import ApplyProjectResponse, Service, ServiceChange


async def write_restart(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    deployed: Mapping[str, Service],
    names: Sequence[str],
    write: Write,
) -> tuple[dict[str, ServiceChange], int]:
    """Restart the named services, or all; return the changes, and the project's revision."""
    specs = [
        service.record.spec
        for name, service in deployed.items()
        if (name in names or not names) and service.record.spec.dray.run is None
    ]
    if replaced := [spec for spec in specs if not spec.keeps_containers]:
        await confirm_deleted_databases(client, args, context, project, replaced)
        write = await _keep_running_images(client, context, project, replaced, write)
    changes: dict[str, ServiceChange] = {}
    skip_dependents = args.no_deps
    if any(spec.task.container.configs or spec.task.container.secrets for spec in specs) and (
        sent := await _send_edits(client, context, args, project, specs, write)
    ):
        # That has restarted the services with those files, but started none that is stopped.
        changes = {c.service: c for c in sent.services if c.revision != c.old_revision}
        whole = await client.restart_services(
            project, names, replace(write, dry_run=True), skip_dependents=skip_dependents
        )
        done = {name for name in changes if not deployed[name].record.stopped_replicas}
        names, skip_dependents = [c.service for c in whole.services if c.service not in done], True
        if not names:
            return changes, sent.revision
    reply = await client.restart_services(project, names, write, skip_dependents=skip_dependents)
    return changes | {change.service: change for change in reply.services}, reply.revision


async def _send_edits(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    specs: Sequence[ServiceSpec],
    write: Write,
) -> ApplyProjectResponse | None:
    """Send the edited files that Compose's restart would show, or name them; None: none is sent."""
    from dray.cli.workflows.compose.edited_copies import find_edited_copies, send_edits_of_server

    try:
        edited = await find_edited_copies(client, context, args, project, specs)
    except DrayError as error:
        context.warn(f"warning: edited files are not sent: {error.message}")
        return None
    sent = await send_edits_of_server(client, edited, specs, write)
    for name in edited.names if sent is None else ():
        context.warn(f"warning: containers keep their copy of {name}; `dray up` sends yours")
    return sent


async def _keep_running_images(
    client: Client, context: Context, project: str, specs: Sequence[ServiceSpec], write: Write
) -> Write:
    """Return the options with which a rollback returns to an image whose tag was built anew."""
    rebuilds = await find_rebuilds(client, specs, ProjectSpec(project, tuple(specs)))
    if not rebuilds:
        return write
    return replace(write, running_images=await keep_images(client, project, rebuilds, context.warn))
