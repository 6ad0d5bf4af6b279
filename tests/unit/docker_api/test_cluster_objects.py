"""Nodes, networks, secrets and configs are reported in Swarm's format."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.docker_api.core.answers.cluster_info import build_swarm_info, build_unreachable_swarm_info
from dray.docker_api.core.answers.cluster_objects import (
    StoredProject,
    build_config_entries,
    build_network_entries,
    build_node_entries,
    build_secret_entries,
    get_leadership_by_manager,
)
from dray.model import (
    Availability,
    ClusterRecord,
    ConfigSpec,
    NetworkSpec,
    NodeCondition,
    ProjectSpec,
    SecretSpec,
)
from dray.names import SchedulerId
from dray.views import GetStatusResponse, Node, Project, SchedulerStatus
from tests.support.builders import CLUSTER_ID, a_node, an_id, an_info, node_id

CLUSTER = ClusterRecord(CLUSTER_ID)


def a_view(number: int, condition: NodeCondition = NodeCondition.READY) -> Node:
    """Return node n1, n2 …."""
    return Node(a_node(number, labels={"zone": "a"}), condition, info=an_info(number), revision=9)


def schedulers(*hosts: str) -> GetStatusResponse:
    """Return the status of a cluster with schedulers there; the first leads."""
    found = (
        SchedulerStatus(SchedulerId(an_id(n)), HostPort(host, 7400), "", n == 0)
        for n, host in enumerate(hosts)
    )
    return GetStatusResponse(schedulers=tuple(found))


def test_the_leader_is_matched_by_name_or_address_and_a_sole_manager_always_leads() -> None:
    """The only machine of a cluster leads in any case: its scheduler may have another name."""
    two = [a_manager(1), a_manager(2)]
    expected = {node_id(1): False, node_id(2): True}
    for leader in ("n2", "127.0.0.2"):
        assert (
            get_leadership_by_manager(schedulers(leader, "127.0.0.1"), [*two, a_view(3)])
            == expected
        )
    assert get_leadership_by_manager(schedulers("192.0.2.1"), two[:1]) == {node_id(1): True}


def a_manager(number: int) -> Node:
    """Return a node whose machine runs a scheduler."""
    node = a_view(number)
    return replace(node, record=replace(node.record, is_manager=True))


def test_a_node_is_reported_in_swarm_format() -> None:
    """What `docker node ls` and constraints look at."""
    drained = replace(a_view(1), record=replace(a_view(1).record, availability=Availability.DRAIN))
    manager, worker = build_node_entries([drained, a_view(2)], {node_id(1): True})
    assert manager.json["Spec"] == {
        "Labels": {"zone": "a"},
        "Role": "manager",
        "Availability": "drain",
    }
    assert manager.json["ManagerStatus"]["Leader"] is True
    assert manager.json["Version"] == {"Index": 9}
    assert manager.json["Description"]["Platform"] == {"Architecture": "x86_64", "OS": "linux"}
    assert manager.json["Description"]["Resources"]["NanoCPUs"] == 4_000_000_000
    assert worker.json["Spec"]["Role"] == "worker"
    assert "ManagerStatus" not in worker.json


@pytest.mark.parametrize(
    ("condition", "state"),
    [
        (NodeCondition.READY, "ready"),
        (NodeCondition.AGENT_DOWN, "disconnected"),
        (NodeCondition.DOWN, "down"),
        (NodeCondition.UNKNOWN, "unknown"),
    ],
)
def test_node_conditions_map_to_swarm_node_states(condition: NodeCondition, state: str) -> None:
    """Programs take tasks of nodes that are down for gone."""
    (entry,) = build_node_entries([a_view(1, condition)], {})
    assert entry.json["Status"]["State"] == state


def test_each_network_secret_and_config_is_listed_once() -> None:
    """By the project that made it, with the label of its stack."""
    own = ProjectSpec(
        "shop",
        networks=(NetworkSpec("default", "shop_default", internal=True),),
        configs=(ConfigSpec("cfg", "shop_cfg"),),
        secrets=(SecretSpec("pw", "pw", labels=(("a", "b"),)),),
    )
    other = ProjectSpec(
        "ops",
        networks=(NetworkSpec("shop", "shop_default", external=True),),
        configs=(ConfigSpec("cfg", "shop_cfg", external=True),),
        secrets=(SecretSpec("pw", "pw", external=True),),
    )
    both = [StoredProject(Project(each.name, 5), each) for each in (own, other)]
    (network,) = build_network_entries(both, CLUSTER, {"shop_default"})
    assert (network.json["Scope"], network.json["Internal"]) == ("swarm", True)
    assert network.json["IPAM"]["Config"] == [{"Subnet": "10.192.0.0/11"}]
    assert network.filter_values["dangling"] == "false"
    (secret,), (config,) = build_secret_entries(both), build_config_entries(both)
    stack = {"com.docker.stack.namespace": "shop"}
    assert secret.json["Spec"] == {"Name": "pw", "Labels": {"a": "b"} | stack}
    assert config.json["Spec"] == {"Name": "shop_cfg", "Labels": stack}


def test_info_reports_an_active_swarm_with_control_available() -> None:
    """Else `docker` would refuse to ask for anything of it."""
    found = build_swarm_info(CLUSTER, [a_view(1), a_view(2)], {node_id(2): True}, "n1")
    assert (found["LocalNodeState"], found["ControlAvailable"]) == ("active", True)
    assert (found["NodeID"], found["NodeAddr"]) == (node_id(1), "127.0.0.1")
    assert (found["Nodes"], found["Managers"]) == (2, 1)
    assert found["RemoteManagers"] == [{"NodeID": node_id(2), "Addr": "127.0.0.2"}]
    assert build_swarm_info(CLUSTER, [a_view(1)], {}, "laptop")["NodeID"] == ""
    assert build_unreachable_swarm_info("away")["ControlAvailable"] is False
