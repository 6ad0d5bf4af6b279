"""Which nodes hold replicas, which snapshots they keep, and what a promotion stores."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cluster.replication import (
    PoolSnapshot,
    PoolVolume,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaVolume,
)
from dray.model import (
    Availability,
    EventKind,
    EventLevel,
    Mount,
    MountKind,
    NodeCondition,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    VolumeLoss,
    VolumeSpec,
)
from dray.scheduler.features.projects.core.volume_notes import list_volume_problems
from dray.scheduler.features.volumes.core import promotion, snapshots
from dray.scheduler.features.volumes.core.health import GroupHealth, find_problem
from dray.scheduler.features.volumes.core.holders import choose_holders
from dray.scheduler.features.volumes.core.lost_writes import list_loss_symptoms
from dray.scheduler.features.volumes.core.promotion import Takeover
from dray.scheduler.features.volumes.core.snapshots import plan_cleanup
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.planning.replication.drains import (
    explain_anonymous_data,
    list_drain_moves,
    list_movable_volumes,
)
from dray.scheduler.planning.replication.groups import (
    lineage_of,
    list_group_tasks,
    list_groups,
)
from dray.scheduler.planning.replication.remains import with_remains
from dray.scheduler.store.core.records import VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import ReplicaPromotion, VolumeReplication
from dray.views import PlannedAction, PlannedActionKind
from tests.support.builders import a_slot, a_task, node_id, reserving
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    IN_ZONE_A,
    LEASE,
    LINEAGE,
    N1,
    N2,
    N3,
    N4,
    NOW_S,
    also_mounting,
    cluster,
    declare,
    group_of,
    lose,
    protected,
    remove,
    service,
    take_over,
    with_container,
    with_copies,
    with_extensions,
    with_managers,
    with_node,
    with_record,
    with_state,
    with_store,
)
from tests.unit.scheduler.features.volumes.operation_builders import (
    DB,
    pause,
    silence,
    with_pin,
    with_tasks,
)

JOB = ServiceMode(ServiceModeKind.REPLICATED_JOB)


def drain(view, node):
    """Drain a node."""
    return with_record(view, node, availability=Availability.DRAIN)


# ---- nodes


def test_a_removed_node_is_down_and_one_that_has_not_reported_is_unknown():
    """Only the former is lost."""
    view = cluster(service(), zones="ab")
    removed = remove(view, N2)
    unseen = replace(view, observed=removed.observed)
    assert (removed.condition_of(N2), removed.is_lost(N2)) == (NodeCondition.DOWN, True)
    assert (unseen.condition_of(N2), unseen.is_lost(N2)) == (NodeCondition.UNKNOWN, False)
    assert (removed.name_of(N2), removed.zone_of(N2), view.zone_of(N2)) == (N2, "", "b")
    assert (unseen.seconds_in_condition(N2), unseen.is_drained(N2)) == (0.0, False)
    assert lose(view, for_s=-5.0).seconds_in_condition(N1) == 0.0
    booted = (view, unseen, with_node(view, N2, info=None))
    assert [item.boot_number_of(N2) for item in booted] == [1, 0, 0]


@pytest.mark.parametrize(
    ("view", "reason"),
    [
        (protected(), ""),
        (with_node(protected(service(reservations=reserving(9))), N2, info=None), ""),
        (remove(protected(), N2), "its node was removed"),
        (drain(protected(), N2), "n2 is drained"),
        (pause(protected(), N2), "n2 is paused"),
        (
            with_node(protected(), N2, is_leaving=True),
            "n2 takes no tasks: it is leaving the cluster",
        ),
    ],
)
def test_explain_unsuitable_says_why_a_node_cannot_run_the_volumes_services(view, reason):
    """The reason names the cause."""
    assert view.explain_unsuitable(group_of(view), N2) == reason


@pytest.mark.parametrize(
    ("own", "replicas", "other", "fits"),
    [
        ((1.5, 0), 2, (1, 0), True),
        ((1.5, 0), 2, (1.1, 0), False),
        ((0, 3), 2, (0, 2), True),
        ((0, 3), 2, (0, 2.1), False),
        ((0, 0), 1, (9, 9), True),
    ],
)
def test_a_replica_node_needs_free_capacity_for_all_of_the_services_replicas(
    own, replicas, other, fits
):
    """Of 4 CPUs and 8 GiB; scheduled jobs and the group's own tasks do not count."""
    nightly = service("nightly", reservations=reserving(9), mode=JOB)
    view = cluster(
        service(replicas=replicas, reservations=reserving(*own)),
        service("web", (), reservations=reserving(*other)),
        with_extensions(nightly, schedule="0 0 * * *"),
        tasks={2: [a_task(2), DB, a_task(3, a_slot(1, "gone"))]},
    )
    assert (not view.explain_unsuitable(group_of(view), N2)) is fits


# ---- groups


@pytest.mark.parametrize(
    ("view", "needs_conversion"),
    [
        (protected(), False),
        (with_pin(protected(), replication=None), True),
        (with_copies(protected(), 1), True),
        (with_pin(with_copies(protected(), 1), replication=None), None),
        (with_pin(protected(), is_made=False), None),
        (with_pin(protected(), is_removed=True), None),
        (declare(protected(), VolumeSpec("data", "shop_data", external=True, copies=2)), None),
    ],
)
def test_a_volume_needs_conversion_when_its_pooled_state_does_not_match_copies(
    view, needs_conversion
):
    """One that needs a conversion sends no snapshots, and keeps its services on its node."""
    groups = list_groups(view.snapshot)
    assert [group.volumes[0].needs_conversion for group in groups] == (
        [] if needs_conversion is None else [needs_conversion]
    )
    for group in groups:
        assert bool(group.replicated) is not needs_conversion
        assert group.unreplicated_data == (("shop/data",) if needs_conversion else ())


@pytest.mark.parametrize(
    ("mount", "other_data"),
    [
        (Mount(MountKind.BIND, "/srv/files", "/x"), ("/srv/files",)),
        (Mount(MountKind.BIND, "/srv/local", "/x"), ("/srv/local",)),
        (Mount(MountKind.BIND, "/mnt/nfs", "/x"), ()),
        (Mount(MountKind.BIND, "/etc/localtime", "/x"), ()),
        (Mount(MountKind.TMPFS, "", "/x"), ()),
        (Mount(MountKind.VOLUME, "", "/x"), ()),
        (Mount(MountKind.VOLUME, "plain", "/x"), ("shop/plain",)),
        (Mount(MountKind.VOLUME, "theirs", "/x"), ("shop/theirs",)),
        (Mount(MountKind.VOLUME, "cloud", "/x"), ()),
        (Mount(MountKind.VOLUME, "wal", "/x"), ("shop_wal",)),
    ],
)
def test_a_groups_other_data_lists_local_mounts_but_not_nfs_or_plugin_volumes(mount, other_data):
    """Not what every node has or reaches; shop/wal is replicated, but is on another node."""
    view = cluster(also_mounting(service(), mount))
    pins = (
        view.snapshot.volume_pins[DATA],
        replace(view.snapshot.volume_pins[DATA], volume="shop_wal", node_id=N2),
        VolumePin("shop", "/srv/local", N1),
        VolumePin("shop", "/mnt/nfs", N1, export="nfs4 files:/"),
    )
    view = declare(
        with_store(view, volume_pins={VolumeKey("shop", pin.volume): pin for pin in pins}),
        *view.snapshot.projects["shop"].spec.volumes,
        VolumeSpec("plain", "shop_plain"),
        VolumeSpec("theirs", "theirs", external=True, driver="cloud"),
        VolumeSpec("cloud", "shop_cloud", driver="cloud"),
    )
    assert group_of(view).other_data == other_data


READ_ONLY = (Mount(MountKind.VOLUME, "data", "/data", read_only=True),)


@pytest.mark.parametrize(
    ("other", "loss_max_s"),
    [
        (with_container(service("x", loss_max_s=0.0), mounts=READ_ONLY), 60.0),
        (with_container(service("x", loss_max_s=20.0), mounts=READ_ONLY), 20.0),
        (service("x", loss_max_s=0.0, mode=JOB), 60.0),
        (with_extensions(service("x", loss_max_s=0.0), volume_loss=VolumeLoss.ACCEPT), 60.0),
        (also_mounting(service("x", loss_max_s=0.0), *READ_ONLY), 0.0),
    ],
)
def test_readers_and_jobs_affect_a_groups_volume_loss_only_if_they_set_one(other, loss_max_s):
    """Without any service there is no failover."""
    assert group_of(cluster(service(), other)).loss_max_s == loss_max_s
    assert group_of(cluster()).loss_max_s == 0.0


def test_a_volume_group_uses_the_most_copies_and_the_shortest_interval():
    """Its tasks are those on its node, each once."""
    second = a_task(0, a_slot(2, "db"))
    view = declare(
        cluster(service(sources=("data", "wal")), tasks={1: [second, DB], 2: [a_task(3, DB.slot)]}),
        VolumeSpec("data", "shop_data", copies=3, replication_interval_s=20.0),
        VolumeSpec("wal", "shop_wal", copies=2, replication_interval_s=5.0),
    )
    group = group_of(view)
    assert (group.copies, group.interval_s) == (3, 5.0)
    assert list_group_tasks(view.snapshot, group) == [DB, second]
    volume = group.volumes[0]
    assert volume.for_node == ReplicaVolume("shop", volume.spec, LINEAGE)


# ---- holders


def choose(view, holders, synced="", failing=""):
    """Return the next holders; nodes are given by their digits."""
    view = with_state(view, holders=tuple(node_id(int(digit)) for digit in holders))
    synced, failing = ([node_id(int(digit)) for digit in text] for text in (synced, failing))
    chosen = choose_holders(view, group_of(view), synced=synced, failing=failing, load_by_node={})
    return "".join(view.name_of(node)[1] for node in chosen)


def test_a_new_replica_avoids_the_only_manager():
    """After one failover or handover to it, the volume could make no other."""
    view = cluster(service(), zones="aaa")
    assert choose(with_managers(view, N1), "") == "2"
    assert choose(with_managers(view, N2), "") == "3"
    assert choose(with_managers(view, N2), "2", synced="2") == "2"


WIDE = cluster(service(placement=IN_ZONE_A), zones="aaaaaaab")


@pytest.mark.parametrize(
    ("view", "holders", "synced", "failing", "expected"),
    [
        (WIDE, "3", "", "", "3"),
        (WIDE, "34", "34", "", "3"),
        (WIDE, "34", "4", "", "4"),
        (WIDE, "3", "3", "23", "34"),
        (WIDE, "34", "34", "3", "4"),
        (WIDE, "8", "8", "", "82"),
        (drain(WIDE, N3), "3", "3", "", "32"),
        (with_node(WIDE, N3, is_leaving=True), "3", "3", "", "32"),
        (pause(WIDE, N3), "3", "3", "", "3"),
        (lose(WIDE, N3, for_s=299.9), "3", "", "", "3"),
        (lose(WIDE, N3, for_s=300.0), "3", "", "", "32"),
        (with_pin(lose(WIDE, N3, for_s=0.0), stale_copies=(VolumeCopy(N3),)), "3", "", "", "32"),
        (remove(WIDE, N3), "3", "3", "", "2"),
        (WIDE, "234", "", "234", "2345"),
        (WIDE, "2345", "", "2345", "2345"),
        (with_copies(WIDE, 3), "3", "3", "", "32"),
        (with_copies(WIDE, 3), "23456", "", "23456", "234567"),
        (with_copies(cluster(service(), zones="abbc"), 3), "", "", "", "24"),
    ],
)
def test_a_replica_node_is_dropped_only_after_its_replacement_has_synced(
    view, holders, synced, failing, expected
):
    """One that fails, is drained or stays away gets a successor; their number is bounded."""
    assert choose(view, holders, synced, failing) == expected


def test_a_drain_move_needs_a_responding_node_and_a_suitable_replica_node():
    """The node must respond, and a holder must be able to run the services."""
    view = drain(with_tasks(protected(), {1: [DB]}), N1)
    (move,) = list_drain_moves(view)
    assert move == PlannedAction(PlannedActionKind.MOVE, DB.slot, "n1", "n2", move.reason)
    assert "pauses" in move.reason
    for other in (with_tasks(protected(), {1: [DB]}), silence(view), pause(view, N2)):
        assert not list(list_drain_moves(other))
    assert not list_movable_volumes(view.snapshot, N2)


# ---- snapshots


def report(**ids_by_volume):
    """Return a node's snapshots, oldest first; they are 1 s apart, and the newest is 1 s old."""
    return ReplicaReport(
        tuple(
            PoolVolume(
                f"shop_{key}",
                snapshots=tuple(
                    PoolSnapshot(name, LINEAGE, len(ids.split()) - index)
                    for index, name in enumerate(ids.split())
                ),
            )
            for key, ids in ids_by_volume.items()
        )
    )


PAIR = group_of(cluster(service(sources=("data", "wal"))))


def test_the_usable_replica_is_the_newest_snapshot_common_to_all_volumes():
    """It is as old as its oldest part."""
    newest = snapshots.find_replica(PAIR.volumes, report(data="a b c", wal="a b"))
    assert (newest.snapshot_id, newest.age_s) == ("b", 2)
    assert snapshots.find_replica(PAIR.volumes, report(data="a", wal="b")) is None
    assert snapshots.find_replica(PAIR.volumes, report(data="a")) is None


def test_a_sync_round_prunes_snapshots_except_its_parent_and_failover_candidates():
    """The source also keeps the snapshots of other holders, and those of releases."""
    other = snapshots.name_snapshot(N3, "1")
    source = report(data=f"a c release-1 {other} unsent", wal="a")
    holder = report(data="a b c d e", wal="a b")
    data, wal = snapshots.plan_replication_round(
        PAIR.volumes, source, holder, other_holders=[N3], are_others_synced=True
    )
    assert data == snapshots.RoundPlan(PAIR.volumes[0], "c", ("a", "unsent"), ("a", "d"))
    assert wal == snapshots.RoundPlan(PAIR.volumes[1], "a", (), ())


@pytest.mark.parametrize(("are_synced", "obsolete"), [(False, ("a",)), (True, ("a", "b"))])
def test_the_promoted_snapshot_stays_until_all_holders_have_caught_up(are_synced, obsolete):
    """It is their parent."""
    promotions = (ReplicaPromotion(snapshot_id="a"), ReplicaPromotion(snapshot_id="b"))
    volumes = group_of(with_state(protected(), promotions=promotions)).volumes
    (plan,) = snapshots.plan_replication_round(
        volumes, report(data="a b"), report(), other_holders=[N3], are_others_synced=are_synced
    )
    assert (plan.parent_id, plan.obsolete_on_source) == ("", obsolete)


def test_explain_names_a_degraded_volume_only_for_its_services():
    """Such a service does not run as it should, although its tasks do."""
    snapshot = with_state(protected(), problem="it has no replica").snapshot
    (user,) = list_services(snapshot, DATA)
    (line,) = list_volume_problems(snapshot, user)
    assert line.endswith("/data: it has no replica")
    assert list_volume_problems(snapshot, ServiceKey(user.project, "other")) == []
    assert list_volume_problems(protected().snapshot, user) == []


# ---- promotions


def promote(view, node, snapshot_id="s"):
    """Return the cluster after the replica on a node has taken over."""
    takeover = Takeover(node, PoolSnapshot(snapshot_id), 0.0)
    (volume,) = promotion.promote_volumes(view, group_of(view), takeover)
    return with_store(view, volume_pins={DATA: volume.pin})


def test_a_promotion_keeps_the_old_node_fenced_while_it_has_its_copy():
    """That node becomes a holder, and the new copy has a lineage of its own."""
    view = promote(with_state(protected(), holders=(N2, N3), problem="p"), N2)
    pin, first = view.snapshot.volume_pins[DATA], ReplicaPromotion(1, LINEAGE, "s", (LEASE,))
    assert (pin.node_id, pin.is_made, pin.since_unix_s, lineage_of(pin)) == (N2, True, NOW_S, "2-s")
    assert pin.replication == VolumeReplication(True, (N1, N3), promotions=(first,))
    assert promote(view, N3).snapshot.volume_pins[DATA].replication.promotions[0] == first
    back = promote(view, N1, "t").snapshot.volume_pins[DATA]
    assert (back.replication.promotions[0].leases, lineage_of(back)) == ((), "3-t")


def test_only_the_last_16_promotions_are_recorded():
    """The oldest are dropped."""
    view = with_state(protected(), promotions=tuple(map(ReplicaPromotion, range(100, 116))))
    promotions = promote(view, N2).snapshot.volume_pins[DATA].replication.promotions
    assert [item.generation for item in promotions] == [*range(101, 116), 1]


def test_the_events_of_a_promotion_state_the_loss():
    """It is rounded up; without a lease it is the age of the replica."""
    view, replica = protected(), PoolSnapshot("s", age_s=64.1)
    events = [
        *promotion.describe_failover(view, group_of(view), Takeover(N2, replica, 4.1), "ann"),
        *promotion.describe_failover(view, group_of(view), Takeover(N2, replica, None), "ann"),
        *promotion.describe_move(view, group_of(view), N2, "ann"),
    ]
    assert {(e.kind, e.subject, e.by) for e in events} == {(EventKind.VOLUME, "shop/data", "ann")}
    assert [(e.level, e.reason) for e in events] == [
        *[(EventLevel.WARNING, "volume failed over")] * 2,
        (EventLevel.INFO, "volume moved"),
    ]
    assert [event.message.removeprefix("volume shop/data ") for event in events] == [
        "failed over from n1 to n2; at most 5s of writes are lost",
        "failed over from n1 to n2; the writes of the last 1m5s are lost",
        "moved from n1 to n2, without loss",
    ]


def test_data_set_aside_on_a_node_gives_a_warning_event_with_the_rm_command():
    """The event names the node, and how to remove it."""
    (event,) = promotion.describe_kept(protected(), "shop", N2, ["data.old"])
    assert (event.kind, event.level) == (EventKind.VOLUME, EventLevel.WARNING)
    assert (event.subject, event.reason) == ("shop/data.old", "volume data kept")
    assert event.message.startswith("n2 had data")
    assert "`dray volume rm shop/data.old`" in event.message


def test_a_running_job_makes_a_volume_group_busy_but_a_service_does_not():
    """A service does not."""
    view = cluster(service(), service("dump", mode=JOB))
    for task, reason in ((DB, ""), (a_task(2, a_slot(1, "dump")), "the job shop/dump is running")):
        assert promotion.explain_busy(with_tasks(view, {1: [task]}), group_of(view)) == reason


def test_a_failover_waits_for_the_longest_delay_of_the_running_services():
    """Longer for a whole zone; and none is due if nothing would start."""

    def is_due(view):
        return promotion.is_failover_due(view, group_of(view))

    specs = [with_extensions(service(n), failover_delay_s=s) for n, s in (("a", 5.0), ("b", 90.0))]
    assert [is_due(lose(cluster(*specs), for_s=s)) for s in (89.0, 90.0)] == [False, True]
    assert [is_due(lose(protected(), for_s=61.0, cut_off_zone=z)) for z in ("", "a")] == [
        True,
        False,
    ]
    assert not is_due(lose(protected(service(replicas=0))))


def test_failover_skips_unsuitable_replicas_and_gives_reasons_if_none_is_left():
    """An older one on a suitable node is taken instead; no loss is negative."""
    view = pause(lose(protected()), N2)
    takeover = take_over(view, 20.0, n2=1.0, n3=9.0)
    assert (takeover.node_id, takeover.loss_max_s) == (N3, 0.0)
    reports = {N2: report(data="a"), N3: report()}
    assert promotion.choose_takeover(view, group_of(view), [N2, N3, N4], reports, 0.0) == (
        "n2 is paused; n3 has no complete replica; n4 does not respond"
    )
    assert "also need shop/data" in take_over(with_state(view, is_pooled=False), 0.0, n3=1.0)


# ---- the clean-up

ON_NODE = (ReplicaVolume("shop", VolumeSpec("data", "shop_data")),)
PRUNE = ReplicaCommand(ReplicaAction.PRUNE, ON_NODE, remove_ids=("a", "b"))
FAILED_OVER = promote(protected(), N2)


def clean_up(view, node, lineage=LINEAGE, *, is_writable=False, age_s=1.0):
    """Return the commands for a node with two snapshots, the newer one of this lineage."""
    stored = (PoolSnapshot("a", "0-removed", 1e9), PoolSnapshot("b", lineage, age_s))
    volume = PoolVolume("shop_data", "shop", "data", is_writable, stored if lineage else ())
    return plan_cleanup(view, node, volume, {"0-removed"})


def test_a_volume_of_a_lost_pool_is_demoted_once_a_new_pool_has_a_replica():
    """Until then the disk may return."""
    view = with_node(protected(), N2, unreadable_volumes=frozenset({"shop_data"}))
    assert clean_up(view, N2, lineage="") == []
    assert [command.action for command in clean_up(view, N2)] == [ReplicaAction.DEMOTE]


def test_surplus_replicas_are_pruned_only_while_the_primary_copy_is_confirmed():
    """Never those of the volume's node or of a holder."""
    view = protected()
    assert [clean_up(view, node) for node in (N1, N2, N3)] == [[], [], [PRUNE]]
    assert clean_up(view, N3, lineage="") == []
    for doubtful in (silence(view), with_node(view, N1, volumes=frozenset())):
        assert [clean_up(doubtful, node) for node in (N2, N3)] == [[], None]


def test_a_replica_of_another_lineage_is_cloned_to_a_volume_before_it_is_pruned():
    """One that the current copy continues does not."""
    kept = ReplicaVolume("shop", VolumeSpec("data.replaced-7", "shop_data.replaced-7"), "7-x-y")
    clone = ReplicaCommand(ReplicaAction.CLONE, (kept,), "b", source="shop_data", suffix="earlier")
    assert clean_up(protected(), N3, "7-x-y") == [clone, PRUNE]
    assert clean_up(FAILED_OVER, N3) == [PRUNE]


def test_cleanup_demotes_a_stale_writable_copy_instead_of_removing_it():
    """The old node's is compared with the promoted snapshot, an unused clone with its own."""
    demote = ReplicaCommand(ReplicaAction.DEMOTE, ON_NODE)
    twice = promote(FAILED_OVER, N4, "t")
    for view, node, expected in (
        (twice, N1, [replace(demote, snapshot_id="s", suffix="diverged-1")]),
        (twice, N2, [replace(demote, snapshot_id="t", suffix="diverged-2")]),
        (twice, N3, [replace(demote, snapshot_id="b", suffix="unused")]),
        (with_pin(protected(), replication=None), N3, []),
    ):
        assert clean_up(view, node, is_writable=True) == expected
    assert clean_up(twice, N3, lineage="", is_writable=True) == []


def test_the_replica_of_an_unknown_volume_stays_for_a_week():
    """Its newest snapshot decides; a writable copy always stays."""
    view, week_s = with_store(protected(), volume_pins={}), 7 * 86_400.0
    assert [clean_up(view, N2, age_s=s) for s in (week_s, week_s + 1)] == [[], [PRUNE]]
    assert clean_up(view, N2, "0-removed", is_writable=True) == []


# ---- groups of several volumes


def test_one_lost_reverting_or_unreplicated_volume_affects_its_whole_group():
    """If it is gone, is being reverted, or has no replica."""
    view = cluster(service(sources=("data", "wal")))
    gone = with_node(view, N1, volumes=frozenset({"shop_wal"}), has_reported_all_volumes=True)
    assert promotion.is_copy_lost(gone, PAIR)
    reverting = with_pin(view, replication=VolumeReplication(True, reverting_to="s"))
    assert "reverted" in promotion.explain_busy(reverting, group_of(reverting))
    plain, reports = with_pin(view, replication=None), {N2: report(data="a", wal="a")}
    refusal = promotion.choose_takeover(plain, group_of(plain), [N2], reports, 0.0)
    assert "also need shop/data" in refusal


def test_unreplicated_or_anonymous_data_blocks_a_failover():
    """Also anonymous data that the node has reported, but that is not stored yet."""
    anonymous = lose(protected(), anonymous_data=frozenset({(DB.slot, "/pg")}))
    for view in (lose(protected(service(sources=("data", "cache")))), anonymous):
        assert not promotion.is_failover_due(view, group_of(view))
        assert "replica" in take_over(view, 0.0, n2=1.0)


def test_the_replica_of_a_removed_node_is_promoted_only_by_a_user_with_an_open_loss():
    """Its host may run the project under Compose, whatever the witnesses of its lease say."""
    view = remove(protected(), N1)
    assert not promotion.is_failover_due(view, group_of(view))
    takeover = take_over(view, 2.0, n2=9.0)
    assert (takeover.loss_max_s, takeover.crash_loss_s) == (None, None)
    (volume,) = promotion.promote_volumes(view, group_of(view), takeover)
    (symptom,) = list_loss_symptoms(replace(view.snapshot, volume_pins={volume.key: volume.pin}))
    assert "was written after" in symptom.problem.cause
    assert not symptom.needed_nodes


@pytest.mark.parametrize(
    ("changes", "target"),
    [
        ({}, N2),
        ({"is_with_data": False}, None),
        ({"has_data_arrived": True}, None),
        ({"slot": a_slot(1, "web")}, None),
        ({"from_node": N3}, None),
    ],
)
def test_rebalancing_moves_a_group_only_for_a_pending_move_of_its_service(changes, target):
    """And only from the node that the move was planned for."""
    fields = {"slot": DB.slot, "from_node": N1, "to_node": N2}
    move = SimpleNamespace(**{**fields, "is_with_data": True, "has_data_arrived": False, **changes})
    view = with_store(protected(), moves=SimpleNamespace(run=SimpleNamespace(moves=[move])))
    assert promotion.find_rebalancing_target(view, group_of(view)) == target
    assert promotion.find_rebalancing_target(protected(), group_of(view)) is None


def test_listing_and_draining_continue_past_the_first_volume_group():
    """Also after one of several volumes, and by a drain after one that stays."""
    view = cluster(service("log", ("data", "wal")), service(sources=("zone",)), tasks={2: [DB]})
    pins, state = view.snapshot.volume_pins, VolumeReplication(True, (N3,))
    last = VolumePin("shop", "shop_zone", N2, is_made=True, replication=state)
    view = declare(
        with_store(drain(view, N2), volume_pins={**pins, VolumeKey("shop", "shop_zone"): last}),
        *view.snapshot.projects["shop"].spec.volumes,
        VolumeSpec("zone", "shop_zone", copies=2),
    )
    assert [len(group.volumes) for group in list_groups(view.snapshot)] == [2, 1]
    assert [move.slot for move in list_drain_moves(view)] == [DB.slot]


def test_a_replica_node_that_has_not_reported_yet_is_kept():
    """It stays."""
    unseen = replace(WIDE, observed=remove(WIDE, N3).observed)
    for view in (unseen, with_node(WIDE, N3, info=None)):
        assert choose(view, "3") == "3"


def test_a_new_leader_remembers_that_a_host_outlived_its_daemon():
    """A new leader, which has no probes yet, does not erase that."""
    view = silence(with_state(protected(), has_host_outlived_daemon=True))
    group = group_of(view)
    assert with_remains(view, group, group.volumes[0].state).has_host_outlived_daemon


def test_anonymous_volume_data_is_detected_for_any_slot_even_if_scaled_to_zero():
    """Also those of a stopped service's first one."""
    for replicas, slot in ((2, 2), (0, 1)):
        data = frozenset({(a_slot(slot, "db"), "/pg")})
        view = with_node(protected(service(replicas=replicas)), N1, anonymous_data=data)
        assert "/pg" in explain_anonymous_data(group_of(view), view)


def test_a_read_only_replica_is_the_last_remnant_of_a_volume_recreated_empty():
    """A writable copy is not a replica."""
    pin = replace(protected().snapshot.volume_pins[DATA], generation=2, replication=None)
    (stored,) = report(data="a b").volumes
    assert snapshots.find_only_remnant(pin, stored).snapshot_id == "b"
    for other in (replace(stored, is_writable=True), replace(stored, snapshots=())):
        assert snapshots.find_only_remnant(pin, other) is None


def test_a_set_member_stuck_on_a_drained_node_is_a_problem_suggesting_volume_move(monkeypatch):
    """Otherwise the node's removal waits without a reason."""
    monkeypatch.setattr(
        "dray.scheduler.planning.replication.drains.list_peer_nodes", lambda *_: [N2]
    )
    for view, stays in ((protected(), False), (drain(protected(), N1), True)):
        problem = find_problem(view, group_of(view), GroupHealth(), 0.0)
        assert ("dray volume move" in (problem or "")) == stays
