"""Removes services from a deployed project."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.errors import NotFound

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client, Write

LOCAL_REMOVAL_TIMEOUT_S: Final = 15.0
_POLL_INTERVAL_S: Final = 0.1


async def remove_services(
    client: Client, project: str, services: Sequence[str], write: Write | None = None
) -> None:
    """Remove some services of a project; the rest of it stays.

    Raises:
        DrayError: There is none of that name.
    """
    from dray.client import Write
    from dray.model import ProjectSpec

    write = write or Write()
    listed = (await client.list_services(project)).services
    runs_by_service = {service.record.spec.name: service.record.spec.dray.run for service in listed}
    if missing := [name for name in services if name not in runs_by_service]:
        raise NotFound(f"there is no service {project}/{missing[0]}", hint="see `dray ps`")
    for name in services:
        if runs_by_service[name] is not None:  # a one-off run is removed when it stops
            await client.stop_run(project, name, write)
    if removed := [f"services.{name}" for name in services if runs_by_service[name] is None]:
        await client.apply_project(ProjectSpec(project), write, is_partial=True, removed=removed)


async def remove_services_and_wait(
    client: Client,
    context: Context,
    project: str,
    services: list[str],
    write: Write | None = None,
    *,
    timeout_s: float | None,
) -> ExitCode:
    """Remove some services, and wait until their tasks have ended; without a timeout, do not."""
    import asyncio

    from dray.cli.terminal.status_line import StatusLine
    from dray.deploy.removed import wait_until_tasks_gone

    await remove_services(client, project, services, write)
    names = ", ".join(f"{project}/{name}" for name in services)
    if timeout_s is None:
        print(f"{names}: stopping", file=context.out)
        return ExitCode.CONVERGED
    try:
        async with asyncio.timeout(timeout_s):
            with StatusLine(context.err) as line:
                await wait_until_tasks_gone(client, project, services, line.show)
    except TimeoutError:
        context.warn(f"{names}: still being removed after {timeout_s:g} s")
        return ExitCode.TIMED_OUT
    print(f"{names}: removed", file=context.out)
    return ExitCode.CONVERGED


async def wait_for_local_removal(context: Context, project: str, services: Sequence[str]) -> None:
    """Wait until this host's engine has no stopped container of removed services; none: of all.

    A node removes them after the cluster has forgotten their tasks. A script may go on with
    `docker rmi` or `docker run --name`, which such a container would block.
    """
    import asyncio

    from dray.clock import SystemClock
    from dray.utils.polling import poll

    if not dict(context.settings.environment).get("DOCKER_HOST", "unix:").startswith("unix:"):
        return
    async for _ in poll(SystemClock(), _POLL_INTERVAL_S, LOCAL_REMOVAL_TIMEOUT_S):
        stopped = await asyncio.to_thread(_list_stopped_local_services, project)
        if not (left := stopped.intersection(services) if services else stopped):
            return
    context.warn(f"warning: this host still has stopped containers of {', '.join(sorted(left))}")


def _list_stopped_local_services(project: str) -> set[str]:
    """Return the services with stopped containers here; none if the engine cannot be asked."""
    from dray.utils.programs import run_program

    filters = (f"label=dray.project={project}", "status=exited", "status=removing")
    command = ["docker", "ps", "--all", '--format={{.Label "dray.service"}}']
    command += [f"--filter={text}" for text in filters]
    try:
        result = run_program(command, timeout_s=LOCAL_REMOVAL_TIMEOUT_S, check=True)
    except OSError:  # this host may be only a client
        return set()
    return set(result.text.split())
