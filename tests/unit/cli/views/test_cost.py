"""Costs: what projects pay for their share of machines, and which machines could go."""

from __future__ import annotations

import pytest

from dray.cli.views.cost import compute_costs
from dray.model import NodeCapacity, NodeCondition, ResourceReservations
from dray.names import NodeId
from dray.views import Node, SlotState, Task
from tests.support.builders import GIB, a_key, a_node, a_slot, an_info, node_id, reserving


def a_machine(number: int, price: str, *, is_manager: bool = False) -> Node:
    """Return a machine of 4 CPUs and 8 GiB."""
    labels = {"price": price} if price else {}
    record = a_node(number, labels=labels, is_manager=is_manager)
    return Node(record, NodeCondition.READY, info=an_info(number))


def a_task_on(node: NodeId | None, project: str, service: str = "web") -> Task:
    """Return a running task."""
    return Task(a_slot(1, service, project), SlotState.RUNNING, node_id=node)


def test_a_project_pays_for_its_reserved_share_of_each_node() -> None:
    """The larger of its shares of CPU and memory; what nobody reserves is nobody's."""
    nodes = [a_machine(1, "0.10"), a_machine(2, "0.20"), a_machine(3, "")]
    reservations = {a_key(): reserving(cpus=1), a_key(project="blog"): reserving(memory_gib=4)}
    tasks = [
        a_task_on(node_id(1), "shop"),
        a_task_on(node_id(2), "shop"),
        a_task_on(node_id(2), "blog"),
        a_task_on(node_id(3), "blog"),
        a_task_on(None, "blog"),
    ]
    view = compute_costs(nodes, tasks, reservations, ["n2"])
    assert list(view.node_count_and_cost_by_project) == ["shop", "blog"]
    assert view.node_count_and_cost_by_project["shop"] == pytest.approx((2, 0.025 + 0.05))
    assert view.node_count_and_cost_by_project["blog"] == pytest.approx((2, 0.10))
    assert view.unallocated_hourly_cost == pytest.approx(0.125)
    assert view.to_json()["saves"] == 0.2  # type: ignore[index]


def test_an_overcommitted_node_costs_no_more_than_its_price() -> None:
    """An overcommitted machine costs no more than its price; a manager cannot go."""
    full = {a_key(): ResourceReservations(cpu_millis=4_000)}
    full[a_key(project="blog")] = full[a_key()]
    node = a_machine(1, "1", is_manager=True)
    assert node.info is not None
    assert node.info.capacity == NodeCapacity(4_000, 8 * GIB)
    tasks = [a_task_on(node_id(1), "shop"), a_task_on(node_id(1), "blog")]
    view = compute_costs([node], tasks, full, ["n1"])
    assert view.node_count_and_cost_by_project == {"shop": (1, 0.5), "blog": (1, 0.5)}
    assert (view.unallocated_hourly_cost, view.price_by_removable_node) == (0.0, {})
