"""A plan says in which order stacks move, and which services pause."""

from __future__ import annotations

from typing import Any

import pytest

from dray.cli.workflows.swarm.core.node_mapping import match_nodes
from dray.cli.workflows.swarm.core.plan import (
    MigrationPlan,
    MigrationStrategy,
    ServiceMigration,
    StackFileInfo,
    plan_migration,
)
from dray.cli.workflows.swarm.core.snapshot import SwarmSnapshot, group_into_stacks
from dray.cli.workflows.swarm.core.views import SwarmPlanView
from dray.docker_api.core.values import Json
from dray.model import Availability, NodeCondition
from dray.views import Node
from tests.support.builders import a_node, an_info
from tests.unit.cli.swarm.builders import (
    a_listed_service,
    a_listed_task,
    a_mount,
    a_network,
    a_swarm_node,
)

NODES = tuple(map(a_swarm_node, ("n1", "n2", "n3")))


def planned(listing: SwarmSnapshot, *nodes: Node) -> MigrationPlan:
    """Return the plan of a Swarm whose files are written."""
    found = group_into_stacks(listing.services)
    written = {each.project: StackFileInfo(f"{each.project}/compose.yaml") for each in found}
    return plan_migration(listing, found, match_nodes(listing.nodes, nodes), written)


def moved(*tasks: Json, **service: Any) -> tuple[ServiceMigration, tuple[str, ...]]:
    """Return how the service `shop_db` moves, and what is in the way."""
    listing = SwarmSnapshot((a_listed_service("shop_db", "shop", **service),), tasks, NODES)
    (stack,) = planned(listing).stacks
    return stack.services[0], stack.problems


def on(*nodes: str, state: str = "running", wanted: str = "running") -> tuple[Json, ...]:
    """Return tasks of `shop_db`."""
    return tuple(a_listed_task("shop_db", f"id-{each}", state, wanted) for each in nodes)


def mounting(mount: Json) -> Json:
    """Return a container with a mount."""
    return {"Mounts": [mount]}


NFS: Json = {"VolumeOptions": {"DriverConfig": {"Name": "nas"}}}


@pytest.mark.parametrize(
    ("mount", "nodes", "move"),
    [
        (a_mount("data"), ("n1",), MigrationStrategy.PAUSED),
        (a_mount("data"), ("n1", "n1"), MigrationStrategy.BESIDE),
        (a_mount("data"), ("n1", "n1", "n2"), MigrationStrategy.PAUSED),
        (a_mount("data", ReadOnly=True), ("n1",), MigrationStrategy.BESIDE),
        (a_mount("data", **NFS), ("n1",), MigrationStrategy.PAUSED),
        (a_mount("data", **NFS), ("n1", "n2"), MigrationStrategy.BESIDE),
        (a_mount("/srv", "bind"), ("n1",), MigrationStrategy.PAUSED),
        (a_mount("/proc", "bind"), ("n1",), MigrationStrategy.BESIDE),
        (a_mount("data"), (), MigrationStrategy.BESIDE),
    ],
    ids=["alone", "shared", "one of two alone", "read", "NAS", "on NAS", "bind", "proc", "none"],
)
def test_the_migration_strategy_depends_on_mounts_and_replica_placement(
    mount: Json, nodes: tuple[str, ...], move: MigrationStrategy
) -> None:
    """Replicas that share data already bear one more."""
    assert moved(*on(*nodes), container=mounting(mount))[0].strategy is move


@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_a_service_with_published_ports_migrates_without_a_pause(mode: str) -> None:
    """So nothing pauses for them."""
    port = {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": mode}
    found, _ = moved(*on("n1"), endpoint={"Ports": [port]})
    assert (found.strategy, found.ports) == (MigrationStrategy.BESIDE, ("8080/tcp",))


def test_a_host_network_service_pauses_during_migration() -> None:
    """Both containers would listen on the same ports."""
    found, _ = moved(*on("n1"), template={"Networks": [{"Target": "host"}]})
    assert found.strategy is MigrationStrategy.PAUSED


JOB = {"ReplicatedJob": {"TotalCompletions": 1}}


@pytest.mark.parametrize(
    ("mode", "condition", "state", "move", "is_in_the_way"),
    [
        (JOB, "on-failure", "complete", MigrationStrategy.ENDED, False),
        (JOB, "on-failure", "running", MigrationStrategy.BESIDE, True),
        (None, "none", "complete", MigrationStrategy.ENDED, False),
        (None, "none", "running", MigrationStrategy.BESIDE, False),
        (None, "any", "complete", MigrationStrategy.BESIDE, False),
    ],
    ids=["job", "running job", "once", "still running", "always"],
)
def test_a_completed_job_is_marked_ended_and_a_running_one_blocks_migration(
    mode: Json | None, condition: str, state: str, move: MigrationStrategy, is_in_the_way: bool
) -> None:
    """And a job that is at work is not broken off."""
    spec = {"Mode": mode} if mode else {}
    policy = {"RestartPolicy": {"Condition": condition}}
    found, problems = moved(*on("n1", state=state, wanted="complete"), template=policy, **spec)
    assert (found.strategy, bool(problems)) == (move, is_in_the_way)


def test_per_replica_volumes_on_several_nodes_block_migration() -> None:
    """Nobody can tell dray which replica has which."""
    data = mounting(a_mount("data-{{.Task.Slot}}"))
    assert moved(*on("n1", "n2"), container=data)[1]
    assert not moved(*on("n1"), container=data)[1]


@pytest.mark.parametrize(
    ("held", "is_placed", "is_in_the_way"),
    [({}, False, True), ({}, True, False), ({"shop_db": ("id-n2",)}, False, False)],
    ids=["nobody knows", "the file", "it was stopped to move"],
)
def test_a_service_scaled_to_0_blocks_migration_if_its_data_node_is_unknown(
    held: dict[str, tuple[str, ...]], is_placed: bool, is_in_the_way: bool
) -> None:
    """The Swarm has forgotten where that is: dray is not to guess."""
    service = a_listed_service("shop_db", "shop", container=mounting(a_mount("data")))
    listing = SwarmSnapshot((service,), (), NODES, data_nodes_by_suspended_service=held)
    placed = frozenset({"db"}) if is_placed else frozenset()
    written = {"shop": StackFileInfo("shop/compose.yaml", node_constrained_services=placed)}
    plan = plan_migration(
        listing, group_into_stacks(listing.services), match_nodes(NODES, ()), written
    )
    assert bool(plan.stacks[0].problems) == is_in_the_way


def test_a_task_on_a_down_swarm_node_is_a_problem_with_a_node_rm_hint() -> None:
    """The Swarm would wait a day for the end of its tasks."""
    lost = a_swarm_node("n2") | {"Status": {"State": "down"}}
    tasks = (*on("n1"), *on("n2", wanted="shutdown"))
    listing = SwarmSnapshot((a_listed_service("shop_db", "shop"),), tasks, (NODES[0], lost))
    (problem,) = planned(listing).stacks[0].problems
    assert "docker node rm --force id-n2" in problem
    assert not moved(*tasks)[1]


def test_stacks_that_share_a_network_migrate_together() -> None:
    """Also through others; services of no stack come last."""

    def attached(name: str, *networks: str) -> Json:
        targets = {"Networks": [{"Target": each} for each in networks]}
        stack, _, service = name.rpartition("_")
        return a_listed_service(name, stack, template=targets) if service else {}

    services = (
        attached("blog_web", "blog", "proxy"),
        attached("alone_web", "alone", "host"),
        attached("shop_web", "shop"),
        attached("shop_api", "mesh"),
        attached("zoo_web", "mesh", "proxy"),
        attached("solo"),
    )
    names = ("blog", "proxy", "alone", "shop", "mesh", "host")
    plan = planned(SwarmSnapshot(services, networks=tuple(map(a_network, names))))
    steps = [[stack.project for stack in step] for step in plan.steps]
    assert steps == [["alone"], ["blog", "shop", "zoo"], ["no-stack"]]


def test_stacks_get_valid_distinct_project_names() -> None:
    """No two of them the same one."""
    found = group_into_stacks(
        [a_listed_service(f"{name}_web", name) for name in ("Shop", "shop", "no-stack")]
    )
    assert [each.project for each in found] == ["shop", "no-stack", "shop-2"]
    assert list(found[0].services) == ["web"]


def test_swarm_nodes_are_matched_by_address_or_name() -> None:
    """Their labels and availability come along, unless dray has others."""
    first = Node(a_node(1, labels={"disk": "hdd"}), NodeCondition.READY)
    second = Node(a_node(7), NodeCondition.READY, info=an_info(7))
    address = an_info(7).advertise_address
    nodes = (
        a_swarm_node("N1.example.org", Labels={"disk": "ssd", "zone": "a"}, Availability="drain"),
        a_swarm_node("n2") | {"Status": {"Addr": address}},
        a_swarm_node("n3"),
    )
    found = {each.host_name: each for each in match_nodes(nodes, (first, second))}
    assert {name: (each.name, each.is_joined) for name, each in found.items()} == {
        "N1.example.org": ("n1", True),
        "n2": ("n7", True),
        "n3": ("n3", False),
    }
    assert dict(found["N1.example.org"].labels) == {"zone": "a"}
    assert found["N1.example.org"].availability is Availability.DRAIN


@pytest.mark.parametrize(
    ("state", "tasks", "is_taken_over"),
    [("ready", 0, True), ("down", 0, False), ("ready", 1, False)],
    ids=["drained", "joined again since", "in use"],
)
def test_swarms_drain_is_carried_over_only_from_a_ready_node_without_dray_tasks(
    state: str, tasks: int, is_taken_over: bool
) -> None:
    """A node that joined the Swarm again has left a drained entry; and dray's people may differ."""
    known = Node(a_node(1), NodeCondition.READY, tasks=tasks)
    former = a_swarm_node("n1", Availability="drain") | {"Status": {"State": state}}
    (found,) = match_nodes([former], [known])
    assert found.availability is (Availability.DRAIN if is_taken_over else None)


def test_the_printed_plan_lists_each_service_and_why_it_pauses(check_text: Any) -> None:
    """Each service with its place, and why it pauses."""
    services = (
        a_listed_service("shop_db", "shop", container=mounting(a_mount("shop_data"))),
        a_listed_service("shop_web", "shop", Mode={"Global": {}}),
    )
    tasks = (a_listed_task("shop_db", "id-n2"), a_listed_task("shop_web", "id-n1"))
    plan = planned(SwarmSnapshot(services, tasks, NODES, (a_network("shop_default", "shop"),)))
    rows = SwarmPlanView(plan).table()
    check_text("\n".join(" | ".join(row).rstrip() for row in (rows.columns, *rows.rows)))
