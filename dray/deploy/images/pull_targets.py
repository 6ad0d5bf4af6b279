"""Chooses the nodes on which `dray pull` fetches an image. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from dray.cluster.constraints import meets_constraints
from dray.model import GLOBAL_KINDS, Availability, NodeCondition, ServiceSpec
from dray.views import Node, Task

UNPLACED_NODES_MAX: Final = 3  # for a service without tasks; another node pulls when it gets one


def choose_pull_nodes(
    services: Iterable[ServiceSpec], nodes: Sequence[Node], tasks: Sequence[Task]
) -> tuple[str, ...]:
    """Return the ready nodes that have tasks of the services, or else some that could get them."""
    ready = {node.record.name: node for node in nodes if node.condition is NodeCondition.READY}
    chosen: set[str] = set()
    for service in services:
        used = {task.node_name for task in tasks if task.slot.service == service.name}
        allowed = sorted(name for name, node in ready.items() if _may_run(service, node))
        if service.mode.kind not in GLOBAL_KINDS:
            allowed = allowed[:UNPLACED_NODES_MAX]
        chosen.update(used & ready.keys() or allowed or sorted(ready)[:1])
    return tuple(sorted(chosen))


def _may_run(service: ServiceSpec, node: Node) -> bool:
    return node.record.availability is Availability.ACTIVE and (
        node.info is None
        or meets_constraints(service.placement.constraints, node.record, node.info)
    )
