"""Waits until removed services are gone."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.json_progress import report_service_steps
lazy from dray.cli.workflows.storage.service_data import remove_volumes
lazy from dray.cli.workflows.wait.converged import find_exit_code, wait_and_report
lazy from dray.views import WaitGoal, WaitOutcome, WaitQuery

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.workflows.storage.service_data import NodeVolume
    from dray.client import Client
    from dray.views import ControlServicesResponse, WaitResult

LOCAL_REMOVAL_TIMEOUT_S: Final = 15.0
_POLL_INTERVAL_S: Final = 0.1


async def finish_removal(
    client: Client,
    context: Context,
    project: str,
    reply: ControlServicesResponse,
    volumes: Sequence[NodeVolume],
    timeout_s: float | None,
) -> ExitCode:
    """Wait until the tasks of removed services have ended, and remove their volumes.

    Args:
        timeout_s: None: do neither.
    """
    changes = (*reply.services, *reply.awaited)
    report_service_steps(context.err, changes, "Removing")
    names = ", ".join(f"{project}/{change.service}" for change in changes)
    if timeout_s is None:
        print(f"{names}: stopping", file=context.out)
        return ExitCode.CONVERGED
    query = WaitQuery(project, changes, reply.revision, WaitGoal.REMOVED, timeout_s=timeout_s)
    result = await wait_and_report(client, context, query)
    if is_removed(result):
        print(f"{names}: removed", file=context.out)
        await remove_volumes(client, context, volumes)
    return find_exit_code(result)


def is_removed(result: WaitResult) -> bool:
    """Return whether the cluster has forgotten the tasks, even if their end was not clean."""
    clean = (WaitOutcome.CONVERGED, WaitOutcome.HOOK_FAILED, WaitOutcome.UNCONFIRMED)
    return result.outcome in clean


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
