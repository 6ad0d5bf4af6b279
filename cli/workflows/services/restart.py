"""Writes the restart of services, with the edits of the files that they have copies of."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from dray.cli.workflows.services.selection import fetch_services
from dray.errors import DrayError
from dray.model import ServiceSpec
from dray.views import ControlServicesResponse

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.workflows.services.control import ServiceControl
    from dray.client import Client, Write
    from dray.views import ApplyProjectResponse


async def write_restart(control: ServiceControl, write: Write) -> ControlServicesResponse:
    """Restart the services, and return all that has changed."""
    client, context, project = control.client, control.context, control.project
    deployed = await fetch_services(client, project)
    specs = [s.record.spec for n, s in deployed.items() if n in control.names or not control.names]
    if not any(map(_has_files, specs)):
        return await control.send(write)
    preview = await control.send(replace(write, dry_run=True))
    restarted = {change.service for change in preview.services}
    specs = [spec for spec in specs if spec.name in restarted]
    if not any(map(_has_files, specs)) or not (
        sent := await _send_edits(client, context, control.args, project, specs, write)
    ):
        return await control.send(write)
    # That has restarted the services with those files, but started none that is stopped.
    changes = {c.service: c for c in sent.services if c.revision != c.old_revision}
    done = {name for name in changes if not deployed[name].record.stopped_replicas}
    control.names, control.skip_dependents = sorted(restarted - done), True
    last = await control.send(write) if control.names else sent
    changes |= {c.service: c for c in last.services if c.revision != c.old_revision}
    return ControlServicesResponse(revision=last.revision, services=tuple(changes.values()))


def _has_files(spec: ServiceSpec) -> bool:
    return bool(spec.task.container.configs or spec.task.container.secrets)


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
