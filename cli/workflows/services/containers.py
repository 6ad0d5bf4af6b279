"""Fetches the containers of a project, as Compose's commands see them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Final

from dray.cli.views.compose.containers import Container, list_containers
from dray.cli.workflows.services.selection import list_pre_start_steps
from dray.errors import NotFound

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client

_NODE_NAMES_SHOWN_MAX: Final = 5
_ACTIVE_STATES: Final = ("running", "paused", "restarting", "unknown")


async def fetch_containers(
    client: Client, project: str, services: Collection[str] = (), *, with_usage: bool = False
) -> list[Container]:
    """Return the containers of some services, or of all; none if the project is not deployed."""
    from dray.utils.concurrency import run_both

    try:
        listed, tasks = await run_both(
            client.list_services(project),
            client.list_tasks(project, with_history=True, with_usage=with_usage),
        )
    except NotFound:
        return []
    steps = list_pre_start_steps(service.record.spec for service in listed.services)
    records = [item.record for item in listed.services if item.record.spec.name not in steps]
    containers = list_containers(records, tasks.tasks)
    return [item for item in containers if not services or item.service in services]


def select_active(containers: Iterable[Container]) -> list[Container]:
    """Return the replicas that Compose lists without `--all`."""
    return [item for item in containers if item.state in _ACTIVE_STATES and not item.is_one_off]


def warn_if_unknown(context: Context, containers: Iterable[Container]) -> None:
    """Name the nodes that do not report their containers."""
    if nodes := {
        item.task.node_name for item in containers if item.task and item.state == "unknown"
    }:
        from dray.views.text import join_truncated

        names = join_truncated(sorted(nodes), _NODE_NAMES_SHOWN_MAX)
        context.warn(f"warning: the state of containers on {names} is unknown; see `dray node ls`")
