"""Computes and formats each project's cost from the `price` labels of the nodes.

A project pays for its share of each node that it runs on: the larger of its shares of CPU and
memory, reserved or estimated. The rest of a node is charged to no project.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.model import ResourceReservations
from dray.views import ResourceEstimate

if TYPE_CHECKING:
    from dray.model import NodeCapacity, ServiceKey
    from dray.names import NodeId
    from dray.views import Node, Task


PRICE_LABEL: Final = "price"
HOURS_PER_MONTH: Final = 730
_NO_RESERVATIONS: Final = ResourceReservations()


@dataclass(frozen=True, slots=True)
class CostView:
    """The hourly cost of each project.

    Attributes:
        node_count_and_cost_by_project: By name: the number of nodes that it runs on, and its share
            of their price.
        total_hourly_cost: The price of all nodes.
        price_by_removable_node: The nodes that could be removed, with their prices.
    """

    node_count_and_cost_by_project: Mapping[str, tuple[int, float]]
    total_hourly_cost: float
    price_by_removable_node: Mapping[str, float]

    @property
    def unallocated_hourly_cost(self) -> float:
        """The part of the price that no project pays for."""
        return max(
            0.0,
            self.total_hourly_cost
            - sum(price for _, price in self.node_count_and_cost_by_project.values()),
        )

    def table(self) -> Table:
        """Return one row per project, then what is not used, and all."""
        rows = [
            (name, str(count), price)
            for name, (count, price) in sorted(self.node_count_and_cost_by_project.items())
        ]
        rows += [
            ("(not used)", "", self.unallocated_hourly_cost),
            ("(all)", "", self.total_hourly_cost),
        ]
        return Table(
            ("PROJECT", "NODES", "PER HOUR", "PER MONTH"),
            tuple(
                (name, count, f"{price:.4f}", f"{price * HOURS_PER_MONTH:.2f}")
                for name, count, price in rows
            ),
        )

    def to_json(self) -> object:
        """Return an object; prices are for an hour."""
        return {
            "projects": [
                {"project": name, "machines": count, "price": round(price, 6)}
                for name, (count, price) in sorted(self.node_count_and_cost_by_project.items())
            ],
            "not_used": round(self.unallocated_hourly_cost, 6),
            "total": round(self.total_hourly_cost, 6),
            "could_go": [
                {"machine": name, "price": price}
                for name, price in sorted(self.price_by_removable_node.items())
            ],
            "saves": round(sum(self.price_by_removable_node.values()), 6),
        }


def hourly_price(node: Node) -> float | None:
    """Return a node's hourly price; None if it has none."""
    try:
        price = float(dict(node.record.labels).get(PRICE_LABEL, ""))
    except ValueError:
        return None
    return price if 0 <= price < float("inf") else None


def compute_costs(
    nodes: Iterable[Node],
    tasks: Iterable[Task],
    reservations: Mapping[ServiceKey, ResourceReservations],
    freed: Collection[str],
    estimates: Mapping[ServiceKey, ResourceEstimate | None] | None = None,
) -> CostView:
    """Compute each project's cost. Nodes without a price cost nothing.

    Args:
        freed: The names of the nodes that are empty, or that rebalancing would empty.
        estimates: What tasks need; for a service without one, its reservations count.
    """
    nodes_by_id = {node.record.node_id: node for node in nodes}
    shares: dict[NodeId, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for task in tasks:
        node = nodes_by_id.get(task.node_id) if task.node_id is not None else None
        if node is None or node.info is None:
            continue
        reserved = reservations.get(task.slot.service_key, _NO_RESERVATIONS)
        estimate = (estimates or {}).get(task.slot.service_key)
        need = (estimate.cpu_millis, estimate.memory_bytes) if estimate else reserved.counted
        shares[node.record.node_id][task.slot.project] += _dominant_resource_share(
            *need, node.info.capacity
        )
    projects: dict[str, tuple[int, float]] = {}
    for node_id, parts in shares.items():
        total_share = max(1.0, sum(parts.values()))  # what is overcommitted is shared
        price = hourly_price(nodes_by_id[node_id]) or 0.0
        for project, part in parts.items():
            count, cost = projects.get(project, (0, 0.0))
            projects[project] = (count + 1, cost + price * part / total_share)
    prices = {node.record.name: hourly_price(node) or 0.0 for node in nodes_by_id.values()}
    managers = {node.record.name for node in nodes_by_id.values() if node.record.is_manager}
    spare = {name: prices[name] for name in freed if name in prices and name not in managers}
    return CostView(projects, sum(prices.values()), spare)


def _dominant_resource_share(cpu_millis: int, memory_bytes: int, capacity: NodeCapacity) -> float:
    """Return the larger of a task's shares of CPU and memory."""
    return max(
        cpu_millis / max(capacity.cpu_millis, 1), memory_bytes / max(capacity.memory_bytes, 1)
    )
