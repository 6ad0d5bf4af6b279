"""Reports the services for which `dray create` has made no container."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.cli.base.exit_status import ExitCode
from dray.model import AttemptState
from dray.utils.concurrency import run_both
from dray.views import ChangeKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.views import ApplyProjectResponse


async def check_created_containers(
    client: Client, context: Context, project: str, reply: ApplyProjectResponse
) -> ExitCode:
    """Fail if a node has refused a container; name the services that get theirs at their start."""
    changed = {
        change.service for change in reply.services if change.kind is not ChangeKind.UNCHANGED
    }
    services, tasks = await run_both(
        client.list_services(project), client.list_tasks(project, with_history=True)
    )
    records = {service.record.spec.name: service.record for service in services.services}
    created = {
        name: record
        for name, record in records.items()
        if name in changed and record.stopped_replicas
    }
    later = {name for name, record in created.items() if not record.creates_container}
    status = ExitCode.CONVERGED
    for task in tasks.tasks:
        name, report = task.slot.service, task.observed
        if name not in created or task.service_revision != created[name].revision or not report:
            continue
        if report.state is AttemptState.REJECTED:
            context.warn(f"{name} has no container: {report.reason}")
            status = ExitCode.REFUSED
        elif not report.container_id:
            later.add(name)
    if later:
        context.warn(
            f"warning: the containers of {', '.join(sorted(later))} are created at their first "
            "start, so `docker start` finds none yet; use `dray compose start SERVICE`"
        )
    return status
