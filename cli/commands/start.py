"""Start stopped services again, with as many replicas as they had before."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from dray.cli.command_line.targets import parse_services
from dray.cli.commands import restart
from dray.cli.commands.stop import fetch_services
from dray.cli.context import Context
from dray.cli.exit_status import ExitCode

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ServiceRecord


EXAMPLES = {"dray start -p shop": "start all stopped services of shop"}

add_arguments = restart.add_arguments


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Start the services, and wait until they run."""
    import asyncio

    project, names = parse_services(args.services, args, context)
    return asyncio.run(_start_services(args, context, project, names))


async def _start_services(
    args: argparse.Namespace, context: Context, project: str, names: list[str]
) -> ExitCode:
    from dray.cli.connection import open_client
    from dray.cli.wait.converged import wait_and_report_outcome
    from dray.deploy.rollout.progress import RolloutTracker
    from dray.model import JOB_KINDS, ServiceModeKind

    async with open_client(context) as client:
        services = await fetch_services(client, project, names)
        for name in names:
            spec = services[name].record.spec
            kind = spec.mode.kind
            if spec.is_stopped:
                continue
            if kind in JOB_KINDS:
                verb = "run" if spec.dray.schedule else "restart"
                hint = f"`dray {verb} {project}/{name}` starts it"
                context.warn(f"{name} is not changed: it is a job; {hint}")
            elif kind is not ServiceModeKind.REPLICATED:
                context.warn(f"{name} is not changed: it runs on every node")
        stopped_records = [
            service.record for service in services.values() if service.record.spec.is_stopped
        ]
        before = {
            record.spec.name: await _last_nonzero_replica_count(client, project, record.spec.name)
            for record in stopped_records
        }
        if names:  # whoever names one that never ran wants it to run
            wanted = {name: number or 1 for name, number in before.items()}
        else:
            stopped = _most_recently_stopped(
                [record for record in stopped_records if before[record.spec.name]]
            )
            wanted = {name: number for name, number in before.items() if name in stopped}
            for name in (name for name, number in before.items() if number and name not in stopped):
                hint = f"`dray start {project}/{name}` starts it"
                context.warn(f"{name} stays stopped: the last `dray stop` did not name it; {hint}")
        status = await scale_and_wait(client, context, args, project, wanted)
        # Exit code 0 says that they run, also of services that were not stopped.
        active = {
            name: service.record.revision
            for name, service in services.items()
            if service.record.spec.mode.kind is ServiceModeKind.REPLICATED
            and not service.record.spec.is_stopped
            and not service.is_converged
        }
        if status or args.detach or not active:
            return status
        context.warn(f"started earlier, but not ready: {', '.join(active)}; waiting")
        progress = RolloutTracker(active, is_scaling=True)
        return await wait_and_report_outcome(client, context, project, progress, args.timeout)


def _most_recently_stopped(stopped_records: Iterable[ServiceRecord]) -> set[str]:
    """Return the stopped services that the most recent call scaled to zero.

    The others may be off on purpose: by `dray scale` or by their file.
    """
    by_age = sorted(stopped_records, key=lambda record: record.created_unix_s)
    return {record.spec.name for record in by_age if record.request_id == by_age[-1].request_id}


async def _last_nonzero_replica_count(client: Client, project: str, service: str) -> int:
    """Return how many replicas a service had when it last had any; 0: never."""
    revisions = (await client.list_revisions(project, service)).revisions
    return next(
        (revision.spec.mode.replicas for revision in revisions if revision.spec.mode.replicas), 0
    )


async def scale_and_wait(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    project: str,
    replicas: Mapping[str, int],
) -> ExitCode:
    """Scale services, and wait for them as `args` says."""
    from dray.cli.views.changes import ChangesView
    from dray.cli.wait.converged import report_changes_and_wait

    if not replicas:
        context.warn(f"nothing to {args.verb}")
        return ExitCode.CONVERGED
    reply = await client.scale_services(project, replicas)
    view = ChangesView(project, reply.revision, reply.services)
    return await report_changes_and_wait(client, context, args, project, view, is_scaling=True)
