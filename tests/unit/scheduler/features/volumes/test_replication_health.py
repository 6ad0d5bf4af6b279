"""When a replicated volume has a problem, when it has none, and when it is too early to say."""

from __future__ import annotations

import pytest

from dray.model import EventKind, EventLevel
from dray.scheduler.features.volumes.core.health import (
    GroupHealth,
    HolderHealth,
    ImageCheck,
    describe_problem_change,
    describe_volumes,
    find_problem,
)
from dray.views import Replica, ReplicatedVolume
from tests.unit.scheduler.features.volumes.builders import (
    IN_ZONE_A,
    N1,
    N2,
    N3,
    N4,
    cluster,
    group_of,
    lose,
    protected,
    service,
    with_copies,
    with_managers,
    with_node,
    with_record,
    with_state,
)
from tests.unit.scheduler.features.volumes.operation_builders import pause, silence, with_pin

MANUAL = protected(service(loss_max_s=0.0))
SYNCED = HolderHealth(95.0, is_synced=True)
NO_FAILOVER = "it would not fail over: "


def problem_of(view, holder=SYNCED, **fields):
    """Return the problem of shop/data at 100 s, after these rounds to n2."""
    return find_problem(view, group_of(view), GroupHealth({N2: holder}, **fields), 100.0)


@pytest.mark.parametrize(
    ("view", "holder", "expected"),
    [
        (MANUAL, SYNCED, ""),
        (MANUAL, HolderHealth(), None),
        (MANUAL, HolderHealth(failures=1, error="full"), None),
        (MANUAL, HolderHealth(failures=2, error="full"), "its replica on n2 is not updated: full"),
        (lose(MANUAL, N2, for_s=30.0), HolderHealth(), None),
        (
            lose(MANUAL, N2, for_s=30.1),
            HolderHealth(),
            "its replica on n2 is not updated: the node does not respond",
        ),
        (lose(MANUAL, is_host_up=True), SYNCED, None),
        (lose(protected()), HolderHealth(failures=2), None),
        (lose(protected(service(replicas=0)), is_host_up=True), SYNCED, None),
        (with_state(MANUAL, is_pooled=False), SYNCED, None),
        (with_state(MANUAL, is_pooled=False), HolderHealth(failures=2), None),
        (with_copies(MANUAL, 3), SYNCED, None),
    ],
)
def test_a_replica_is_a_problem_after_two_failures_or_half_a_minute(view, holder, expected):
    """A volume is healthy only when all of its replicas are in sync."""
    assert problem_of(view, holder) == expected


def test_a_replica_node_that_violates_the_placement_constraints_is_a_problem():
    """Its labels have changed."""
    view = with_record(protected(service(placement=IN_ZONE_A)), N2, labels=())
    assert problem_of(view).startswith("its replica could not be used: n2 ")
    assert problem_of(view).endswith("of shop/db")


def test_an_operation_error_takes_precedence_and_is_truncated():
    """Also while the node is silent."""
    assert problem_of(silence(MANUAL), operation_problem="x" * 900) == "x" * 500


def test_too_few_copies_are_a_problem_only_if_no_node_can_take_one():
    """A new leader first gives the other nodes time to connect."""
    view = with_copies(with_state(cluster(service(loss_max_s=0.0)), holders=(N2,)), 3)
    assert problem_of(pause(view, N3)) is None
    paused = pause(pause(view, N3), N4)
    expected = "it has 2 of 3 copies: n3 is paused; n4 is paused"
    for since_s, others, problem in (
        (970.0, paused, expected),
        (970.0, silence(paused, N4), None),
        (969.0, silence(paused, N4), expected),
    ):
        assert problem_of(with_node(others, N1, condition_since_unix_s=since_s)) == problem
    alone = cluster(service(), zones="a")
    assert problem_of(alone) == "it has 1 of 2 copies: there is no other node"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"unarmed_since_s": 70.0}, None),
        ({"unarmed_since_s": 69.9}, f"{NO_FAILOVER}n1 reaches no witness on UDP port"),
        ({"unarmed_since_s": 69.9, "lease_error": "no fence"}, f"{NO_FAILOVER}no fence"),
        ({"holder": HolderHealth(20.0, is_synced=True)}, None),
        ({"holder": HolderHealth(19.9, is_synced=True)}, f"{NO_FAILOVER}sending a snapshot is"),
        ({"holder": HolderHealth(0.0)}, None),
        ({"holder": HolderHealth(is_synced=True)}, None),
    ],
)
def test_a_missing_lease_or_an_old_replica_is_a_problem_after_half_a_minute(fields, expected):
    """The replica may be 50 s old, as 60 s may be lost and a lease lasts 10 s."""
    problem = problem_of(protected(), **fields)
    assert problem is None if expected is None else problem.startswith(expected)


def test_with_several_replicas_health_is_judged_by_the_newest():
    """A holder without a replica yet is no problem."""
    view = with_copies(with_state(protected(), holders=(N2, N3)), 3)
    for other, expected in ((HolderHealth(0.0, is_synced=True), ""), (HolderHealth(), None)):
        health = GroupHealth({N2: SYNCED, N3: other})
        assert find_problem(view, group_of(view), health, 100.0) == expected


def test_a_manager_outage_that_endangers_quorum_is_a_problem_only_after_30_s():
    """A lost quorum is one before the first round."""
    view = with_managers(protected(), N1, N2, N4)
    assert problem_of(lose(view, N4, for_s=30.0)) is None
    assert "no quorum" in problem_of(lose(view, N4, for_s=30.1), HolderHealth())
    assert "also need" in problem_of(protected(service(sources=("data", "x"))), HolderHealth())


def test_a_missing_image_matters_only_for_an_automatic_failover():
    """The problem names the holder."""
    checks = {N2: ImageCheck(failure="cannot pull db")}
    assert problem_of(protected(), image_checks=checks).endswith("failover: n2 cannot pull db")
    assert problem_of(MANUAL, image_checks=checks) == ""


def test_a_replication_problem_emits_a_warning_event_and_its_end_an_info_event():
    """Only the former is a warning."""
    (volume,) = group_of(with_state(MANUAL, problem="old")).volumes
    events = [describe_problem_change(volume, problem) for problem in ("new", "")]
    assert [(e.kind, e.level, e.subject, e.message) for e in events] == [
        (EventKind.VOLUME, EventLevel.WARNING, "shop/data", "volume shop/data: new"),
        (EventKind.VOLUME, EventLevel.INFO, "shop/data", "volume shop/data is replicated again"),
    ]


def test_a_volume_is_listed_with_its_replicas():
    """Without `volume_loss` it has neither a failover nor an obstacle."""
    view = with_state(MANUAL, holders=(N2, N3), problem="slow")
    replicas = (Replica("n2", 5.0), Replica("n3"))
    assert list(describe_volumes(view, group_of(view), {N2: 5.0}, "moving")) == [
        ReplicatedVolume("shop", "data", "shop_data", "n1", 2, replicas, False, "moving", "slow")
    ]
    for item, activity in (
        (view, ""),
        (with_pin(view, replication=None), "waiting for its conversion"),
    ):
        assert next(describe_volumes(item, group_of(item), {}, "")).activity == activity


def test_a_replica_node_without_a_sync_result_is_not_reported_as_a_problem():
    """Nor does another problem of a volume count as a missing image."""
    assert find_problem(MANUAL, group_of(MANUAL), GroupHealth(), 100.0) is None
    view = with_state(protected(), problem="slow")
    assert next(describe_volumes(view, group_of(view), {N2: 5.0}, "")).is_failover_armed


def test_the_obstacle_names_a_missing_lease_or_conversion():
    """Neither is the fault of a witness or a holder."""
    for view, obstacle in (
        (with_state(protected(), leases=()), "n1 has no write lease yet"),
        (with_copies(protected(), 1), "its services also need shop/data, without a replica"),
    ):
        (volume,) = describe_volumes(view, group_of(view), {N2: 5.0}, "")
        assert volume.failover_obstacle == obstacle
