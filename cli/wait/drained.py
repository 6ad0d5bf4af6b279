"""Predicts which tasks could not move off a node if it were drained."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dray.model import Availability
from dray.views import PlannedActionKind, SlotState

if TYPE_CHECKING:
    from dray.client import Client

__all__ = ["describe_unmovable_tasks"]

_ACTIVE_STATES: Final = frozenset({SlotState.RUNNING, SlotState.STARTING, SlotState.UNHEALTHY})


async def describe_unmovable_tasks(client: Client, node: str) -> str:
    """Describe the tasks that could not leave a node if it were drained now; empty if all can.

    Call this before the drain: once tasks are moving, they cannot be told from those that stay.

    Args:
        client: A client of the cluster.
        node: The node's name or id.
    """
    from dray.client import Write

    existing = (await client.get_node(node)).node
    if existing is None or existing.record.availability is Availability.DRAIN:
        return ""
    plan = await client.update_node(node, Write(dry_run=True), availability=Availability.DRAIN)
    if plan.header.is_observed is False:
        return ""  # without a leader there is no plan
    leaving = {
        action.slot
        for action in plan.actions
        if action.to_node or action.kind is PlannedActionKind.STOP
    }
    tasks = (await client.list_tasks(node=node)).tasks
    left = [
        task.slot for task in tasks if task.state in _ACTIVE_STATES and task.slot not in leaving
    ]
    if not left:
        return ""
    services = list(dict.fromkeys(f"{slot.project}/{slot.service}" for slot in left))
    more = f" and {len(services) - 3} more" if len(services) > 3 else ""
    what = "1 task stays" if len(left) == 1 else f"{len(left)} tasks stay"
    return (
        f"{what} until another node can take them ({', '.join(services[:3])}{more}); "
        f"`dray explain {services[0]}` says why"
    )
