"""Reports a deployment: its changes, the manager's wait for them, and where it is reached."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.wait.converged import (
    find_exit_code,
    report_changes,
    select_goal,
    wait_and_report,
)
from dray.deploy.waiting import select_timeout_s, wait_for_result
from dray.errors import DrayError
from dray.views import WaitGoal, WaitQuery, WaitResult, WriteKind
lazy from dray.cli.workflows.ingress.port_probes import warn_of_closed_ports

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.views.changes import ChangesView
    from dray.client import Client

_FETCH_TIMEOUT_S: Final = 3.0


async def report_deployment(
    client: Client,
    context: Context,
    args: argparse.Namespace,
    view: ChangesView,
    proxies: WaitQuery | None,
) -> ExitCode:
    """Print a deployment until its result; `proxies` have been started for it."""
    report_changes(context, args, view)
    if args.detach:
        context.warn("did not wait for the containers to start; --wait does")
        await print_addresses(client, context, view)
        return ExitCode.CONVERGED
    goal, timeout_s = select_goal(args), select_timeout_s(args.timeout)
    kind = WriteKind.CREATION if args.no_start else WriteKind.DEPLOYMENT
    query = WaitQuery(view.project, tuple(view.changes), view.revision, goal, kind, timeout_s)
    result = await wait_and_report(client, context, query)
    status = find_exit_code(result)
    if proxies is not None and not status:
        proxies = replace(proxies, timeout_s=timeout_s)
        status = find_exit_code(await wait_and_report(client, context, proxies))
    if not status:
        is_running = goal is not WaitGoal.STARTED and not args.no_start
        if is_running and view.spec and any(spec.dray.ingress for spec in view.spec.services):
            await warn_of_closed_ports(client, context, view.spec)  # as seen from this computer
        _print_addresses(context, view.project, result)
    return status


async def print_addresses(client: Client, context: Context, view: ChangesView) -> None:
    """Print the addresses and the warnings of a deployment that is not waited for."""
    changes, kind = tuple(view.changes), WriteKind.DEPLOYMENT
    query = WaitQuery(view.project, changes, view.revision, WaitGoal.STORED, kind)
    with contextlib.suppress(DrayError, TimeoutError):  # the deployment is stored anyway
        async with asyncio.timeout(_FETCH_TIMEOUT_S):
            result = await wait_for_result(client, query)
        for line in result.warnings:
            context.warn(f"warning: {line}")
        _print_addresses(context, view.project, result)


def _print_addresses(context: Context, project: str, result: WaitResult) -> None:
    """Print to standard error, since scripts read the list of changes."""
    context.err.writelines(f"{project}/{address}\n" for address in result.addresses)
