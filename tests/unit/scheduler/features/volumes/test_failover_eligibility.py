"""A failover happens, and is promised, only if its rules allow it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import (
    LeaseState,
    PoolSnapshot,
    WriteLease,
)
from dray.errors import FailedPrecondition
from dray.model import Availability, Mount, MountKind, NodeCondition, SlotKey
from dray.scheduler.features.volumes.core.health import (
    ImageCheck,
    describe_volumes,
)
from dray.scheduler.features.volumes.core.intents import choose_destination
from dray.scheduler.features.volumes.core.leases import (
    choose_witnesses,
    measure_stopped_s,
)
from dray.scheduler.features.volumes.core.problems import list_replication_symptoms
from dray.scheduler.features.volumes.core.promotion import (
    Takeover,
    explain_excess_loss,
    is_failover_due,
)
from dray.scheduler.planning.replication.drains import explain_immovable, list_movable_volumes
from dray.scheduler.planning.replication.remains import with_remains
from dray.scheduler.planning.replication.successors import list_successors
from dray.scheduler.store.core.volume_records import is_armed
from tests.support.builders import a_record, node_id, reserving
from tests.unit.scheduler.features.volumes.builders import (
    LEASE,
    N1,
    N2,
    N3,
    N4,
    NOW_S,
    describe,
    group_of,
    lose,
    problem_of,
    protected,
    remove,
    service,
    take_over,
    with_managers,
    with_node,
    with_record,
    with_state,
)

ANONYMOUS = frozenset({(SlotKey("shop", "db", 1), "/data/pg")})


def store_remains(view):
    """Store what the leader knows of n1, and return the view of a leader that knows nothing."""
    group = group_of(view)
    state = with_remains(view, group, group.volumes[0].state)
    view = with_state(
        view,
        anonymous_paths=state.anonymous_paths,
        cache_paths=state.cache_paths,
        has_host_outlived_daemon=state.has_host_outlived_daemon,
    )
    return with_node(
        view, N1, has_reported_all_volumes=False, anonymous_data=frozenset(), is_host_up=None
    )


# ---- the rules of a failover


@pytest.mark.parametrize(("ages_s", "best"), [((9.0, 30.0), N2), ((30.0, 9.0), N3)])
def test_the_newest_replica_takes_over(ages_s, best) -> None:
    """Its loss is its age at the end of the lease."""
    takeover = take_over(lose(protected()), 2.0, n2=ages_s[0], n3=ages_s[1])
    assert (takeover.node_id, takeover.loss_max_s) == (best, 7.0)


@pytest.mark.parametrize(("count", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)])
def test_a_lease_is_revoked_when_the_other_witnesses_cannot_renew_it(count, needed) -> None:
    """It ended with the most recent renewal that every quorum depends on."""
    lease = WriteLease(b"a", tuple(map(node_id, range(2, count + 2))), is_acquired=True)

    def measure(revoked_count):
        reports = {
            node: {lease.lease_id: LeaseState("", is_revoked=i < revoked_count, silent_s=30.0 - i)}
            for i, node in enumerate(lease.witnesses)
        }
        return measure_stopped_s([lease], reports)

    assert measure(needed - 1) is None
    assert measure(needed) == measure(count) == 21.0 - needed


def test_the_writer_counts_as_stopped_only_once_all_its_leases_are_revoked() -> None:
    """One that was never acquired, or that has no witnesses, stops nothing."""
    later = WriteLease(b"b", (N4,))
    reports = {n: {LEASE.lease_id: LeaseState("", False, True, 30.0)} for n in (N2, N3)}
    assert measure_stopped_s([LEASE, later], reports) is None
    reports[N4] = {later.lease_id: LeaseState("", False, True, 13.0)}
    assert measure_stopped_s([LEASE, later], reports) == 3.0
    assert not is_armed([later])
    assert not is_armed([LEASE, WriteLease(b"c")])


@pytest.mark.parametrize(("loss_s", "is_refused"), [(60.0, False), (60.1, True), (None, True)])
def test_a_failover_that_would_exceed_volume_loss_is_refused(loss_s, is_refused) -> None:
    """An unknown one is too much."""
    view = lose(protected())
    reason = explain_excess_loss(view, group_of(view), Takeover(N2, PoolSnapshot(), loss_s))
    assert bool(reason) is is_refused


@pytest.mark.parametrize(("down_s", "is_due"), [(0.0, False), (44.9, False), (45.0, True)])
@pytest.mark.parametrize("is_clusters", [False, True])
def test_a_failover_waits_for_the_failover_delay(down_s, is_due, is_clusters) -> None:
    """That of the service, or else the cluster's."""
    spec = service()
    if is_clusters:
        view = protected()
        record = replace(view.snapshot.cluster, failover_delay_s=45.0)
        view = replace(view, snapshot=replace(view.snapshot, cluster=record))
    else:
        view = protected(replace(spec, dray=replace(spec.dray, failover_delay_s=45.0)))
    view = lose(view, for_s=down_s)
    assert is_failover_due(view, group_of(view)) is is_due


def test_failover_needs_a_down_node_and_a_volume_loss_setting() -> None:
    """A daemon that restarts is not a lost node."""
    restarting = with_node(protected(), N1, condition=NodeCondition.AGENT_DOWN)
    for view in (protected(), restarting, lose(protected(service(loss_max_s=0.0)))):
        assert not is_failover_due(view, group_of(view))


# ---- a host that outlives its daemon


def test_nothing_fails_over_while_the_host_is_up() -> None:
    """A user may recover, but is told no bound of the loss."""
    view = lose(protected(), is_host_up=True)
    assert not is_failover_due(view, group_of(view))
    assert "n1 is still up" in problem_of(view)
    assert "`dray volume failover shop/data`" in problem_of(view)
    assert not describe(view).is_failover_armed
    assert take_over(view, 20.0, n2=30.0).loss_max_s is None


@pytest.mark.parametrize(("loss_max_s", "is_advised"), [(300.0, True), (35.0, False)])
def test_switching_off_is_advised_only_if_a_failover_would_follow(loss_max_s, is_advised) -> None:
    """Otherwise it would only take down a service that still runs."""
    view = lose(protected(service(loss_max_s=loss_max_s)), is_host_up=True)
    assert ("switch it off" in problem_of(view)) is is_advised


@pytest.mark.parametrize(("is_host_up", "is_due"), [(None, False), (False, True)])
def test_a_new_leader_needs_evidence_that_a_daemonless_host_is_off(is_host_up, is_due) -> None:
    """Its peers may have forgotten it."""
    view = with_node(store_remains(lose(protected(), is_host_up=True)), N1, is_host_up=is_host_up)
    assert is_failover_due(view, group_of(view)) is is_due


@pytest.mark.parametrize(("silent_s", "is_due"), [(3.0, False), (29.9, False), (30.0, True)])
@pytest.mark.parametrize("condition", [NodeCondition.DOWN, NodeCondition.AGENT_DOWN])
def test_a_brief_link_loss_does_not_mark_a_daemonless_host_as_off(condition, silent_s, is_due):
    """Its writer may have no fence, also before the node counts as down."""
    view = with_node(lose(protected(), for_s=15.0, is_host_up=True), N1, condition=condition)
    view = lose(store_remains(view), is_host_up=False, host_silent_since_unix_s=NOW_S - silent_s)
    assert is_failover_due(view, group_of(view)) is is_due
    assert ("must be silent for 30s" in (problem_of(view) or "")) is not is_due


@pytest.mark.parametrize(("away_s", "is_host_up"), [(14.9, True), (100.0, False), (100.0, None)])
def test_a_host_that_powers_off_after_its_daemon_fails_over_at_once(away_s, is_host_up) -> None:
    """It was not seen up for long."""
    view = lose(protected(), for_s=away_s, is_host_up=is_host_up)
    view = store_remains(with_node(view, N1, condition=NodeCondition.AGENT_DOWN))
    view = lose(view, is_host_up=False, host_silent_since_unix_s=NOW_S - 1.0)
    assert is_failover_due(view, group_of(view))


def test_a_down_node_fails_over_despite_a_stale_host_outlived_daemon_flag() -> None:
    """All nodes have rebooted, and it has not; what was stored ends when it connects."""
    view = with_state(protected(), has_host_outlived_daemon=True)
    view = lose(store_remains(view))
    assert is_failover_due(view, group_of(view))


@pytest.mark.parametrize(("silent_s", "loss_s"), [(3.0, 297.0), (290.0, 20.0)])
def test_the_data_loss_bound_extends_until_the_host_went_silent(silent_s, loss_s) -> None:
    """If its fence was dead, it wrote beyond the end of its lease."""
    view = lose(protected(), is_host_up=False, host_silent_since_unix_s=NOW_S - silent_s)
    assert take_over(view, 280.0, n2=300.0).loss_max_s == loss_s


@pytest.mark.parametrize(("stopped_s", "loss_s"), [(288.0, 12.0), (200.0, 297.0)])
def test_a_hung_shutdown_does_not_count_as_time_with_writes(stopped_s, loss_s) -> None:
    """It does count if the node has renewed its lease later, because it may have booted."""
    view = lose(protected(), is_host_up=False, host_silent_since_unix_s=NOW_S - 3.0)
    assert take_over(view, stopped_s, n2_final=300.0).loss_max_s == loss_s


# ---- anonymous volumes


def test_files_in_an_anonymous_volume_are_a_problem_before_the_node_is_lost() -> None:
    """Also without `volume_loss`, since the replicas lack them."""
    view = with_node(protected(), N1, anonymous_data=ANONYMOUS)
    assert not describe(view).is_failover_armed
    assert problem_of(view).startswith("it would not fail over: the files in /data/pg of shop/db")
    view = with_node(protected(service(loss_max_s=0.0)), N1, anonymous_data=ANONYMOUS)
    assert problem_of(view).startswith("its replicas are incomplete: the files in /data/pg")


def test_files_in_an_anonymous_volume_block_moves_and_failover() -> None:
    """Not by a move, a drain, a failover or a recovery, also under a later leader."""
    view = store_remains(with_node(protected(), N1, anonymous_data=ANONYMOUS))
    assert "/data/pg" in explain_immovable(group_of(view))
    assert not list_movable_volumes(view.snapshot, N1)
    assert choose_witnesses(view, group_of(view), (), (), ()) == ()
    view = lose(view)
    assert not is_failover_due(view, group_of(view))
    assert "/data/pg" in problem_of(view)
    assert "/data/pg" in take_over(view, None, n2=5.0)


def test_a_written_cache_holds_up_a_drain_but_no_failover() -> None:
    """A user who names the new node goes on without it."""
    caches = frozenset({(SlotKey("shop", "db", 1), "/app/cache")})
    view = store_remains(with_node(protected(), N1, anonymous_data=caches))
    assert describe(view).is_failover_armed
    assert not list_movable_volumes(view.snapshot, N1)
    with pytest.raises(FailedPrecondition, match=r"/app/cache.*dray volume move"):
        choose_destination(view, group_of(view), None)
    assert choose_destination(view, group_of(view), N2) == N2


@pytest.mark.parametrize(
    ("mount", "is_blocked"),
    [
        (Mount(MountKind.TMPFS, "", "/data/pg/"), False),
        (Mount(MountKind.VOLUME, "data", "/data/pg"), False),
        (Mount(MountKind.VOLUME, "", "/data/pg"), True),
        (Mount(MountKind.TMPFS, "", "/data"), True),
    ],
)
def test_another_mount_at_its_path_resolves_an_anonymous_volume_problem(mount, is_blocked) -> None:
    """Also while the node is down, which is how a user gives those files up."""
    view = lose(store_remains(with_node(protected(), N1, anonymous_data=ANONYMOUS)))
    spec = service()
    container = replace(spec.task.container, mounts=(*spec.task.container.mounts, mount))
    record = a_record(replace(spec, task=replace(spec.task, container=container)))
    services = dict.fromkeys(view.snapshot.services, record)
    view = replace(view, snapshot=replace(view.snapshot, services=services))
    assert isinstance(take_over(view, None, n2=5.0), str) is is_blocked


@pytest.mark.parametrize("slot", [SlotKey("shop", "web", 1), SlotKey("shop", "db", 2)])
def test_anonymous_volumes_of_other_slots_do_not_block_failover(slot) -> None:
    """Those of another service, and those that a scale-down has left."""
    view = with_node(protected(), N1, anonymous_data=frozenset({(slot, "/cache")}))
    assert (describe(view).is_failover_armed, problem_of(view)) == (True, "")


# ---- the promise


@pytest.mark.parametrize(
    ("view", "cause"),
    [
        (with_record(protected(), N2, availability=Availability.PAUSE), "n2 is paused"),
        (protected(service(reservations=reserving(1_000))), "n2 lacks free CPU or memory"),
        (lose(protected(), N2), "does not respond"),
        (lose(protected(), N3), "its witness n3 does not respond"),
        (with_managers(protected(), N1), "n1 is the only manager"),
        (with_managers(protected(), N1, N2), "no quorum without n1; add a third"),
        (lose(with_managers(protected(), N1, N2, N4), N4), "no quorum without n1; n4 does not"),
        (protected(service(sources=("data", "cache"))), "also need shop/cache"),
    ],
)
def test_a_paused_full_or_down_replica_node_disarms_failover_and_is_a_problem(view, cause) -> None:
    """And `volume ls` does not say `failover`."""
    volume = describe(view)
    assert not volume.is_failover_armed
    assert cause in volume.failover_obstacle
    assert cause in problem_of(view)


@pytest.mark.parametrize(
    "view",
    [
        protected(),
        with_managers(protected(), N4),
        with_managers(protected(), N1, N2, N3),
        with_managers(protected(), N1, N2, store_signer=""),
        lose(protected(), N4),
    ],
)
def test_a_protected_volume_shows_failover_as_armed_and_no_problem(view) -> None:
    """There is no problem then."""
    assert (describe(view).is_failover_armed, problem_of(view)) == (True, "")


def test_predicted_data_loss_is_the_replica_age_plus_one_lease() -> None:
    """A node that is cut off writes for another 10 s."""
    assert describe(protected(), 50.0).is_failover_armed
    assert "may lack 1m1s" in describe(protected(), 50.5).failover_obstacle


@pytest.mark.parametrize(
    "view", [lose(protected(), N3, for_s=5.0), with_state(protected(), leases=())]
)
def test_a_transient_obstacle_suspends_failover_but_is_no_problem_yet(view) -> None:
    """A witness restarts, or the lease is about to be acquired."""
    assert not describe(view).is_failover_armed
    since_s = None if group_of(view).volumes[0].state.leases else 99.0
    assert problem_of(view, unarmed_since_s=since_s) is None


def test_failover_is_not_armed_if_the_replica_node_cannot_pull_the_image() -> None:
    """The stored problem carries that to `volume ls`."""
    problem = problem_of(protected(), image_checks={N2: ImageCheck(failure="cannot pull db")})
    volume = describe(with_state(protected(), problem=problem))
    assert (volume.is_failover_armed, volume.failover_obstacle) == (False, "n2 cannot pull db")


def test_failover_has_an_obstacle_until_the_replica_node_has_pulled_the_images() -> None:
    """A deployment would otherwise end before the pull has failed."""
    view = protected()
    confirmed = frozenset(list_successors(view, group_of(view), N2))
    obstacles = [
        next(describe_volumes(view, group_of(view), {N2: 5.0}, "", {N2: check})).failover_obstacle
        for check in (
            ImageCheck(),
            ImageCheck(progress="is receiving the image db"),
            ImageCheck(failure="cannot pull db"),
            ImageCheck(confirmed),
        )
    ]
    assert obstacles == [
        "n2 has yet to get the image of db",
        "n2 is receiving the image db",
        "n2 cannot pull db",
        "",
    ]


@pytest.mark.parametrize(
    ("managers", "cause"),
    [((N2,), "two nodes cannot tell"), ((N1,), "the only manager"), ((N1, N2), "no quorum")],
)
def test_two_healthy_nodes_have_a_warning_and_no_problem(managers, cause) -> None:
    """Otherwise the verdict would be red for ever, and hide real problems."""
    three = with_managers(remove(with_state(protected(), leases=()), N4), *managers)
    view = remove(three, N3)
    volume = describe(view)
    assert (volume.is_failover_armed, volume.needs_third_node) == (False, True)
    assert cause in volume.failover_obstacle
    assert problem_of(view) == ""
    assert "does not respond" in problem_of(lose(view, N2))
    assert [item.is_warning for item in list_replication_symptoms(view.snapshot)] == [True]
    assert not list(list_replication_symptoms(three.snapshot))
