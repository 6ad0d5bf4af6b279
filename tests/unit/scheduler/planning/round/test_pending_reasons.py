"""Pending reasons and node events say what is wrong, and name the next command."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    Availability,
    Fault,
    FaultKind,
    Mount,
    MountKind,
    NodeCapacity,
    NodeCondition,
    ServiceRecord,
)
from dray.scheduler.features.volumes.core.operations import Kind, Step
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.inputs.observed import ConditionChange
from dray.scheduler.planning.round.events import node_condition_events, pending_reasons_and_events
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.state.core.refusals import node_refusals
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import BackupStatus, VolumeOperation
from dray.views import RunHistory
from tests.support.builders import EPOCH, GIB, a_container, a_group, a_record, a_service, node_id
from tests.unit.scheduler.planning.round.in_memory_leader import Leader, asking

CAPACITY = NodeCapacity(4000, 8 * GIB)
DOWN = NodeObservation(NodeCondition.DOWN, 0.0)
DISK_FULL = Fault(FaultKind.DISK_FULL, 0.0, "no space left")


def set_availability(leader: Leader, number: int, availability: Availability) -> None:
    """Pause, drain or activate a node."""
    nodes = dict(leader.snapshot.nodes)
    nodes[node_id(number)] = replace(nodes[node_id(number)], availability=availability)
    leader.snapshot = replace(leader.snapshot, nodes=nodes)


def observe(leader: Leader, **by_name: NodeObservation) -> ObservedState:
    """Return reports in which all nodes are ready, except the named ones."""
    nodes = {}
    for key, info in leader.infos.items():
        name = leader.snapshot.nodes[key].name
        node = by_name.get(name, NodeObservation(NodeCondition.READY, 0.0))
        nodes[key] = replace(node, info=info)
    return ObservedState(nodes)


def pending_reason(leader: Leader, **by_name: NodeObservation) -> str:
    """Plan a round, and return the reason of its only pending slot."""
    observed = observe(leader, **by_name)
    planned = plan_round(
        leader.snapshot, observed, leader.fleet, epoch=EPOCH, now_unix_s=1_000.0, ids=leader.ids
    )
    [reason] = pending_reasons_and_events(planned, {})[0].values()
    return describe(reason)


def refusals_of_first_node(leader: Leader, **by_name: NodeObservation) -> tuple[str, ...]:
    """Return the reasons that `dray explain` lists for the first refusing node."""
    view = leader.fleet.current_view(leader.snapshot, observe(leader, **by_name))
    return node_refusals(view, a_group())[0].reasons


def database(leader: Leader, volume_node: int) -> ServiceRecord:
    """Return a service whose volume is pinned to a node."""
    pin = VolumePin("shop", "shop_pgdata", node_id(volume_node), 0.0, True)
    leader.snapshot = replace(leader.snapshot, volume_pins={VolumeKey("shop", pin.volume): pin})
    mount = Mount(MountKind.VOLUME, source="pgdata", target="/data")
    return a_record(a_service("db", container=replace(a_container(), mounts=(mount,))))


def test_the_pending_reason_says_paused_or_drained_and_suggests_node_activate() -> None:
    """The reason follows the node's availability, also when cached columns are reused."""
    leader = Leader(1, CAPACITY)
    leader.ask(asking("web", 1, 1))
    for availability, word in ((Availability.PAUSE, "paused"), (Availability.DRAIN, "drained")):
        set_availability(leader, 1, availability)
        assert pending_reason(leader) == (
            f"web was refused by the only node: {word} (1). "
            f"n1 comes closest: it is {word}; run `dray node activate n1`"
        )
        assert refusals_of_first_node(leader) == (word,)


def test_a_paused_node_that_is_down_has_both_reasons() -> None:
    """Activating it would not help, so that is not suggested."""
    leader = Leader(1, CAPACITY)
    leader.ask(asking("web", 1, 1))
    set_availability(leader, 1, Availability.PAUSE)
    assert refusals_of_first_node(leader) == ("paused",)
    assert refusals_of_first_node(leader, n1=DOWN) == ("not ready", "paused")
    assert pending_reason(leader, n1=DOWN).endswith("it is down; see `dray node ls`")


@pytest.mark.parametrize(
    ("node", "text"),
    [
        (DOWN, "it is down"),
        (NodeObservation(NodeCondition.AGENT_DOWN, 0.0), "its dray daemon is not running"),
        (NodeObservation(NodeCondition.READY, 0.0, is_leaving=True), "it is leaving the cluster"),
        (
            NodeObservation(NodeCondition.READY, 0.0, faults=(DISK_FULL,)),
            "its disk is full",
        ),
    ],
)
def test_a_node_that_is_not_ready_says_why(node: NodeObservation, text: str) -> None:
    """The reason is current, although the node was already not ready in the previous round."""
    leader = Leader(1, CAPACITY)
    leader.ask(asking("web", 1, 1))
    pending_reason(leader, n1=NodeObservation(NodeCondition.UNKNOWN, 0.0))
    assert pending_reason(leader, n1=node) == (
        "web was refused by the only node: not ready (1). "
        f"n1 comes closest: {text}; see `dray node ls`"
    )


def test_the_pending_reason_of_a_task_with_a_volume_names_the_volumes_node() -> None:
    """No other node could ever take it."""
    leader = Leader(2, CAPACITY)
    leader.ask(database(leader, 2))
    set_availability(leader, 2, Availability.PAUSE)
    assert pending_reason(leader).endswith(
        "n2 comes closest: it is paused; run `dray node activate n2`"
    )


def test_a_task_whose_volume_is_on_a_lost_node_names_the_recovery_command() -> None:
    """The volume is the cause, not the placement."""
    leader = Leader(2, CAPACITY)
    leader.ask(database(leader, 2))
    assert pending_reason(leader, n2=DOWN) == (
        "db needs volume shop/shop_pgdata, which is on n2 (down); "
        "it has no replica and no backup. Options: bring n2 back, or "
        "dray volume failover shop/shop_pgdata to give up its data and start empty"
    )


def test_the_failover_hint_names_a_rejoined_host_that_has_the_volume_as_source() -> None:
    """It is a new node, but has the only copy."""
    leader = Leader(2, CAPACITY)
    leader.ask(database(leader, 2))
    leader.snapshot = replace(leader.snapshot, node_names={"n2": node_id(1)})
    again = NodeObservation(NodeCondition.READY, 0.0, volumes=frozenset({"shop_pgdata"}))
    assert pending_reason(leader, n1=again, n2=DOWN).endswith("failover shop/shop_pgdata --from n2")


def test_a_lost_volume_with_a_backup_names_the_restore_first() -> None:
    """The recovery command would start the database empty."""
    leader = Leader(2, CAPACITY)
    leader.ask(database(leader, 2))
    status = BackupStatus("shop", "shop_pgdata", "s3://bucket", backups=RunHistory(5.0))
    statuses = {VolumeKey("shop", status.volume): status}
    leader.snapshot = replace(leader.snapshot, backup_statuses=statuses)
    assert pending_reason(leader, n2=DOWN).endswith(
        "Options: dray volume restore shop/shop_pgdata --at latest, "
        "or dray volume failover shop/shop_pgdata to start empty"
    )


@pytest.mark.parametrize("is_by_hand", [True, False])
def test_a_backup_that_was_under_way_is_not_denied(is_by_hand: bool) -> None:
    """It may have reached its target before the node lost power."""
    leader = Leader(2, CAPACITY)
    leader.ask(database(leader, 2))
    key = VolumeKey("shop", "shop_pgdata")
    if is_by_hand:
        operation = VolumeOperation("op", Kind.BACKUP, Step.BACK_UP)
        pins = {key: replace(leader.snapshot.volume_pins[key], operation=operation)}
        leader.snapshot = replace(leader.snapshot, volume_pins=pins)
    else:
        statuses = {key: BackupStatus("shop", key.volume, "s3://bucket")}
        leader.snapshot = replace(leader.snapshot, backup_statuses=statuses)
    assert (
        "one may have been under way. Options: bring n2 back, or dray volume list-backups "
    ) in pending_reason(leader, n2=DOWN)


@pytest.mark.parametrize(
    ("replicas", "advice"),
    [(1, 'cpus: "1" would fit'), (2, 'cpus: "2" for each of the 2 replicas would fit')],
)
def test_the_suggested_reservation_counts_a_moving_replica_only_once(
    replicas: int, advice: str
) -> None:
    """Its old task and its pending replacement are the same replica."""
    leader = Leader(2, CAPACITY)
    leader.ask(asking("web", replicas, 3))
    leader.settle()
    if replicas == 1:
        leader.ask(asking("batch", 1, 3))
        leader.settle()
    set_availability(leader, 1 if node_id(1) in leader.homes("web") else 2, Availability.DRAIN)
    assert pending_reason(leader).endswith(advice)


def test_the_agent_down_event_says_the_daemon_is_not_running_and_tasks_are_kept() -> None:
    """The event's constant reason stays, since programs match it."""
    change = ConditionChange(node_id(1), NodeCondition.READY, NodeCondition.AGENT_DOWN)
    [event] = node_condition_events(Leader(1, CAPACITY).snapshot, [change])
    assert event.message == (
        "the dray daemon on n1 is not running, or the host is rebooting; its tasks are kept"
    )
    assert event.reason == "node agent down"
