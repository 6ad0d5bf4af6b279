"""Prints where a project that was just deployed can be reached, and where it cannot."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from dray.cli.views.addresses import describe_service, find_floating_host, map_ready_hosts
from dray.cluster.problem_kinds import ProblemKind
from dray.errors import DrayError
from dray.utils.concurrency import run_both

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.model import ProjectSpec

_PORTS_SHOWN_MAX: Final = 3  # of one service; `dray port` lists all
_FETCH_TIMEOUT_S: Final = 3.0


async def print_urls(client: Client, context: Context, project: ProjectSpec) -> None:
    """Print the addresses to standard error, since scripts read the list of changes."""
    own_hosts: dict[str, str] = {}
    any_host = floating_host = ""
    if any(service.ports for service in project.services):
        with contextlib.suppress(DrayError, TimeoutError):  # the deployment has succeeded anyway
            async with asyncio.timeout(_FETCH_TIMEOUT_S):
                nodes, tasks = await run_both(client.list_nodes(), client.list_tasks(project.name))
                hosts = map_ready_hosts(nodes.nodes)
                any_host = min(hosts.values(), default="")
                floating_host = find_floating_host(nodes.nodes)
                for task in tasks.tasks:
                    if task.node_name in hosts:
                        own_hosts.setdefault(task.slot.service, hosts[task.node_name])
    for service in project.services:
        addresses = list(
            describe_service(service, own_hosts.get(service.name, ""), any_host, floating_host)
        )
        for address in addresses[: len(service.dray.ingress) + _PORTS_SHOWN_MAX]:
            print(f"{project.name}/{service.name}: {address.text}", file=context.err)


async def warn_of_port_problems(client: Client, context: Context, project: ProjectSpec) -> None:
    """Warn of running services whose published ports the leader knows to serve nothing.

    It is no failure of the deployment, since such a port may open later, or be idle on purpose.
    Also warn of closed routes that a lost node has not confirmed, or that cannot admit anybody.
    """
    services = project.services
    published = {service.name for service in services if service.ports}
    closed = {item.name for item in services if any(route.is_closed for route in item.dray.ingress)}
    if not (published or closed):
        return
    with contextlib.suppress(DrayError, TimeoutError):  # `dray status` reports them too
        async with asyncio.timeout(_FETCH_TIMEOUT_S):
            diagnosis = (await client.list_problems(project.name, with_diagnosis=True)).diagnosis
        for problem in diagnosis.problems + diagnosis.activities if diagnosis else ():
            if (
                problem.kind == ProblemKind.PORT
                and problem.service in published
                and not problem.is_silenced
            ):
                context.warn(f"warning: {problem.headline}: {problem.cause}")
        for problem in diagnosis.problems + diagnosis.warnings if diagnosis else ():
            if problem.kind == ProblemKind.ROUTE and problem.service in closed:
                context.warn(f"warning: {problem.headline}: {problem.cause}")
