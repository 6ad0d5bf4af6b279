"""Keys of the container runtime, of placement and of the reconciler change what those do.

A key that is called honoured without an effect would be dropped in silence.
"""

from __future__ import annotations

from typing import Any, Final

import pytest

from dray.api.v1 import spec_pb2
from dray.convert import from_proto, to_proto
from dray.model import NodeCapacity, NodeCondition, ProjectSpec, ServiceSpec, Taint, TaintEffect
from dray.names import NodeId
from dray.node.runtime.docker.core.create_request import CreateBody, build_create_body
from dray.node.runtime.interface import ContainerIdentity, ContainerRequest
from dray.scheduler.planning.placement import build_placement_view, place
from dray.scheduler.planning.reconcile import CreateTask, NodeObservation, ObservedState, reconcile
from tests.support.builders import (
    CLUSTER_ID,
    GIB,
    CountingIds,
    a_group,
    a_placement_node,
    a_record,
    a_share,
    a_slot,
    a_snapshot,
    node_id,
    task_id,
)
from tests.support.compose_configs import a_config, project_of
from tests.unit.dray.compose.key_support.runtime_samples import NESTED, TOLD

_API: Final = (1, 56)  # an engine that knows everything that can be said


def _spec(service: dict[str, Any], **top: object) -> ServiceSpec:
    result = project_of(a_config(service, **top))
    assert not [*result.unsupported_keys, *result.deploy_errors, *result.load_errors]
    return result.project.services[0]


def _body(service: dict[str, Any]) -> CreateBody:
    identity = ContainerIdentity(CLUSTER_ID, task_id(1), 1, a_slot())
    request = ContainerRequest("web.1", identity, _spec(service).task.container)
    body = build_create_body(request, api=_API)
    assert isinstance(body, CreateBody), body
    return body


@pytest.mark.parametrize("key", TOLD)
def test_a_runtime_key_changes_the_engine_request(key: str) -> None:
    """With the key, the engine is told something else than without it."""
    assert _body({key: TOLD[key]}) != _body({})


@pytest.mark.parametrize("path", NESTED)
def test_a_nested_runtime_key_changes_the_engine_request(path: str) -> None:
    """Another value of the key tells the engine something else."""
    one, other = NESTED[path]
    assert _body(one) != _body(other)


_TAINT: Final = Taint("batch")
_NODES: Final = (
    a_placement_node(1, labels={"disk": "ssd", "zone": "a"}),
    a_placement_node(2, labels={"disk": "hdd", "zone": "b"}, taints=(_TAINT,)),
    a_placement_node(
        3,
        labels={"disk": "hdd", "zone": "c"},
        capacity=NodeCapacity(1000, GIB, disk_bytes=GIB, pids=10),
        running=(a_share("other"),),
    ),
    a_placement_node(
        4, labels={"zone": "d"}, taints=(Taint("batch", effect=TaintEffect.NO_EXECUTE),)
    ),
)


def _places(service: dict[str, Any], **top: object) -> list[NodeId]:
    """Return the nodes of a service's replicas, in the order of slots."""
    spec = _spec(service, **top)
    cluster = build_placement_view(_NODES)
    result = place(cluster, (a_group(spec, spec.mode.replicas),))
    return [each.node_id for each in result.placed]


@pytest.mark.parametrize(
    ("service", "numbers"),
    [
        ({"deploy": {"placement": {"constraints": ["node.labels.disk == ssd"]}}}, {1}),
        ({"deploy": {"placement": {"constraints": ["node.labels.disk != ssd"]}}}, {3}),
        ({"deploy": {"replicas": 3, "placement": {"max_replicas_per_node": 1}}}, {1, 3}),
        ({"deploy": {"resources": {"reservations": {"memory": str(2 * GIB)}}}}, {1}),
        ({"deploy": {"resources": {"reservations": {"cpus": 2}}}}, {1}),
        ({"deploy": {"resources": {"limits": {"pids": 20}}}}, {1}),
        ({"mem_reservation": str(2 * GIB)}, {1}),
        ({"x-dray": {"disk": "2g"}}, {1}),
        ({"platform": "linux/s390x"}, set()),
        (
            {
                "x-dray": {"tolerations": ["batch"]},
                "deploy": {"placement": {"constraints": ["node.labels.zone == b"]}},
            },
            {2},
        ),
        *(
            (
                {
                    "x-dray": {"tolerations": [toleration]},
                    "deploy": {"placement": {"constraints": ["node.labels.zone == b"]}},
                },
                numbers,
            )
            for toleration, numbers in (
                ({"key": "batch"}, {2}),
                ({"key": "other"}, set()),
                ({"key": "batch", "value": "no"}, set()),
            )
        ),
        *(
            (
                {
                    "x-dray": {"tolerations": [{"key": "batch", "effect": effect}]},
                    "deploy": {"placement": {"constraints": ["node.labels.zone == d"]}},
                },
                numbers,
            )
            for effect, numbers in (("no_schedule", set()), ("no_execute", {4}))
        ),
        ({"deploy": {"placement": {"constraints": ["node.labels.zone == b"]}}}, set()),
    ],
)
def test_a_placement_key_restricts_the_nodes(service: dict[str, Any], numbers: set[int]) -> None:
    """Only nodes that the key allows are taken."""
    assert set(_places(service)) == {node_id(number) for number in numbers}


def test_policy_and_preference_choose_the_node() -> None:
    """A policy chooses between used and empty nodes, a preference spreads over zones."""
    reserved = {"resources": {"reservations": {"cpus": 0.5, "memory": "16M"}}}
    assert (_places({}), _places({"x-dray": {"policy": "binpack"}})) == ([node_id(1)], [node_id(3)])
    packed = _places({"deploy": reserved})
    spread = _places({"deploy": reserved, "x-dray": {"policy": "spread"}})
    assert (packed, spread) == ([node_id(3)], [node_id(1)])
    preferences = {"replicas": 2, "placement": {"preferences": [{"spread": "node.labels.zone"}]}}
    assert len(set(_places({"deploy": preferences}))) == 2


@pytest.mark.parametrize(
    ("service", "slots"),
    [
        ({}, 1),
        ({"scale": 3}, 3),
        ({"deploy": {"replicas": 2}}, 2),
        ({"deploy": {"mode": "replicated", "replicas": 0}}, 0),
    ],
)
def test_scale_and_replicas_set_the_number_of_created_tasks(
    service: dict[str, Any], slots: int
) -> None:
    """The first plan makes a task for every slot that is asked for."""
    spec = _spec(service)
    snapshot = a_snapshot([a_record(spec)], {1: []})
    ready = {node_id(1): NodeObservation(NodeCondition.READY, 0.0)}
    plan = reconcile(snapshot, ObservedState(ready), 0.0, CountingIds())
    assert [type(each) for each in plan.actions] == [CreateTask] * slots


def test_service_and_project_labels_survive_a_protobuf_round_trip() -> None:
    """`deploy.labels` and the project's labels are in what the store keeps and the API shows."""
    result = project_of(
        a_config({"deploy": {"labels": {"a": "b"}}}, **{"x-dray": {"labels": {"c": "d"}}}),
    )
    kept = from_proto(to_proto(result.project, spec_pb2.ProjectSpec), ProjectSpec)
    assert (kept.services[0].labels, kept.labels) == ((("a", "b"),), (("c", "d"),))
