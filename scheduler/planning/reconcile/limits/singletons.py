"""Explains that a singleton waits for the lease of its unreachable node to expire."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from dray.model import ServiceKey
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext

__all__ = ["singleton_wait_messages"]


def singleton_wait_messages(context: PlanningContext, key: ServiceKey) -> Iterator[str]:
    """Yield why no other task of a singleton may start yet, and until when."""
    for items in context.assigned_tasks.get(key, {}).values():
        for item in items:
            node = context.node_observation(item.node_id)
            if (
                node is not None
                and node.singleton_lease_expiry_unix_s
                and not node.has_singleton_lease_expired
            ):
                until = datetime.fromtimestamp(node.singleton_lease_expiry_unix_s, UTC)
                name = context.node_name(item.node_id)
                yield (
                    f"node {name} is unreachable and may run the task until {until:%H:%M:%S} UTC: "
                    "no replacement starts before then"
                )
