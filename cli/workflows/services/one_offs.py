"""Tells one-off runs from services: `logs` and `ps -q` omit them, and `exec` falls back to one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from dray.cli.workflows.services.selection import fetch_services
from dray.names import is_run_of, job_of_run

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import Service, Task


def is_one_off(name: str, deployed: Mapping[str, Service], declared: Collection[str]) -> bool:
    """Return whether a name is that of a current or past run of a service without a schedule.

    Args:
        declared: The services of the Compose file, which can be run without being deployed.
    """
    if name in deployed and deployed[name].record.spec.dray.run is None:
        return False
    parent = job_of_run(name)
    if parent in deployed:
        return not deployed[parent].record.spec.dray.schedule
    return name in deployed or parent in declared


async def find_running_one_off(client: Client, project: str, service: str) -> Task | None:
    """Return the task of a one-off run of a service, if one is running."""
    deployed = await fetch_services(client, project)
    runs = [
        name for name in deployed if is_run_of(name, service) and is_one_off(name, deployed, ())
    ]
    tasks = (await client.list_tasks(project, runs)).tasks if runs else ()
    return next((task for task in tasks if task.state.name == "RUNNING"), None)
