"""Every key that the daemons carry out reaches them, and those that decide change decisions.

What a scheduler or a node does with a spec is the matter of its own tests; here each key's own way
to it is shown: with another value of the key, the spec is another one.
"""

from __future__ import annotations

from typing import Any, Final

import pytest

from dray.model import NodeCapacity, NodeCondition, ServiceSpec
from dray.model.resources import GenericResource, Gpu
from dray.scheduler.planning.placement import build_placement_view, place
from dray.scheduler.planning.reconcile import CreateTask, NodeObservation, ObservedState, reconcile
from tests.support.builders import (
    GIB,
    CountingIds,
    a_group,
    a_placement_node,
    a_record,
    a_share,
    a_snapshot,
    an_info,
    node_id,
)
from tests.unit.dray.compose.key_support.daemon_samples import (
    SERVICE,
    TOP,
    _device,
    _generic,
    _gpus,
    projected,
    x,
)


@pytest.mark.parametrize("path", SERVICE)
def test_each_service_key_changes_the_project_spec(path: str) -> None:
    """What is asked of the cluster differs with the key."""
    without, with_it = SERVICE[path]
    assert projected(with_it).project != projected(without).project


@pytest.mark.parametrize("path", TOP)
def test_each_top_level_key_changes_the_project_spec(path: str) -> None:
    """What is asked of the cluster differs with the key."""
    without, with_it = TOP[path]
    assert projected({}, **with_it).project != projected({}, **without).project


def _spec(service: dict[str, Any]) -> ServiceSpec:
    return next(each for each in projected(service).project.services if each.name == "web")


_NODES: Final = (
    a_placement_node(1, labels={"zone": "a"}, running=(a_share("db"),)),
    a_placement_node(
        2,
        labels={"zone": "b"},
        capacity=NodeCapacity(
            4000,
            8 * GIB,
            gpus=(Gpu("GPU-1", "a", 16 * GIB),),
            generic=(GenericResource("fpga", 2),),
        ),
    ),
)


@pytest.mark.parametrize(
    ("service", "number"),
    [
        (_gpus(), 2),
        (_device(), 2),
        (_generic("fpga", 2), 2),
        (x("gpu", {"fraction": 0.5, "models": ["a"]}), 2),
        (x("gpu", {"models": ["b"]}), None),
        (_generic("fpga", 3), None),
        (x("affinity", [{"service": "db", "required": True}]), 1),
        (x("anti_affinity", [{"service": "db", "required": True}]), 2),
        (x("affinity", [{"node_label": "zone=b", "required": True}]), 2),
        *(({key: "service:db"}, 1) for key in ("network_mode", "pid", "ipc")),
        ({"gpus": [{"count": -1}]}, 2),
    ],
)
def test_devices_resources_and_affinities_restrict_the_nodes(
    service: dict[str, Any], number: int | None
) -> None:
    """Devices, generic resources and affinities leave one node, or none."""
    result = place(build_placement_view(_NODES), (a_group(_spec(service), 1),))
    placed = [each.node_id for each in result.placed]
    assert placed == ([] if number is None else [node_id(number)])


@pytest.mark.parametrize(
    ("service", "slots"),
    [
        ({"deploy": {"mode": "global"}}, 2),
        ({"deploy": {"mode": "replicated-job", "replicas": 3}}, 3),
        ({"deploy": {"mode": "global-job"}}, 2),
        ({"depends_on": {"db": {"condition": "service_started"}}}, 0),
    ],
)
def test_mode_and_dependency_keys_set_how_many_tasks_start(
    service: dict[str, Any], slots: int
) -> None:
    """One slot a node, completions of a job, and nothing before what comes first."""
    db = next(each for each in projected({}).project.services if each.name == "db")
    snapshot = a_snapshot([a_record(_spec(service)), a_record(db)], {1: [], 2: []})
    ready = {
        node_id(number): NodeObservation(NodeCondition.READY, 0.0, an_info(number))
        for number in (1, 2)
    }
    plan = reconcile(snapshot, ObservedState(ready), 0.0, CountingIds())
    begun = [each for each in plan.actions if isinstance(each, CreateTask)]
    assert sum(each.slot.service == "web" for each in begun) == slots
