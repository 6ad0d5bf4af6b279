"""Removes services from a deployed project."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dray.errors import NotFound, Unimplemented
from dray.wire_versions import WireMinor

if TYPE_CHECKING:
    from dray.client import Client, Write


async def remove_services(
    client: Client, project: str, services: Sequence[str], write: Write | None = None
) -> None:
    """Remove some services of a project; the rest of it stays.

    Raises:
        DrayError: There is none of that name, or the schedulers cannot do it yet.
    """
    from dray.client import Write
    from dray.model import ProjectSpec

    write = write or Write()
    if (await client.get_cluster_info()).wire_minor < WireMinor.PARTIAL_APPLY:
        raise Unimplemented(
            "the cluster's schedulers are older than this command", hint="upgrade them first"
        )
    listed = (await client.list_services(project)).services
    runs_by_service = {service.record.spec.name: service.record.spec.dray.run for service in listed}
    if missing := [name for name in services if name not in runs_by_service]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    for name in services:
        if runs_by_service[name] is not None:  # a one-off run is removed when it stops
            await client.stop_run(project, name, write)
    if removed := [f"services.{name}" for name in services if runs_by_service[name] is None]:
        await client.apply_project(ProjectSpec(project), write, is_partial=True, removed=removed)
