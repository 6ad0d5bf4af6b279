"""Writes the restart of services, with the edits of the files that they have copies of."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from dray.cli.base.arguments import has_compose_meaning
from dray.errors import DrayError
from dray.model import ProjectSpec, ServiceSpec
from dray.views import ChangeKind
lazy from dray.deploy.images.previous_images import keep_images
lazy from dray.deploy.images.rebuilt_tags import find_rebuilds

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client, Write
    from dray.views import Service, ServiceChange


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
    restart = partial(
        client.restart_services, project, skip_dependents=args.no_deps, in_place=args.in_place
    )
    specs = [
        service.record.spec
        for name, service in deployed.items()
        if (name in names or not names) and service.record.spec.dray.run is None
    ]
    # An edit replaces the containers, so --in-place sends none, and need not wait for the check.
    # Scripts for Compose restart a service in order to apply an edit.
    sends_edits = has_compose_meaning(args) or not args.in_place
    has_copies = any(spec.task.container.configs or spec.task.container.secrets for spec in specs)
    if not args.in_place:
        write = await _keep_running_images(client, context, project, specs, write)
    reply = None if sends_edits and has_copies else await restart(names, write)
    changes: dict[str, ServiceChange] = {}
    if has_copies:
        from dray.cli.workflows.compose import edited_copies

        try:
            edited = await edited_copies.find_edited_copies(client, context, args, project, specs)
        except DrayError as error:
            context.warn(f"warning: edited files are not sent: {error.message}")
        else:
            replaced = [spec.name for spec in specs] if sends_edits else ()
            if args.in_place and replaced and edited.names:
                write = await _keep_running_images(client, context, project, specs, write)
            sent = await edited_copies.send_edits_of_server(client, edited, replaced, write)
            for name in edited.names if sent is None else ():
                context.warn(
                    f"warning: containers keep their copy of {name}; `dray up` sends yours"
                )
            if sent is not None:
                changes = {c.service: c for c in sent.services if c.kind is ChangeKind.REPLACED}
                if not (names := [name for name in replaced if name not in changes]):
                    return changes, sent.revision
    reply = reply or await restart(names, write)
    return changes | {change.service: change for change in reply.services}, reply.revision


async def _keep_running_images(
    client: Client, context: Context, project: str, specs: Sequence[ServiceSpec], write: Write
) -> Write:
    """Return the options with which a rollback returns to an image whose tag was built anew."""
    rebuilds = await find_rebuilds(client, specs, ProjectSpec(project, tuple(specs)))
    if not rebuilds:
        return write
    return replace(write, running_images=await keep_images(client, project, rebuilds, context.warn))
