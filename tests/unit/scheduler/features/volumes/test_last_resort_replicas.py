"""Which replicas a failover may still use when the usual ones are missing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport
from dray.model import Availability
from dray.scheduler.features.volumes.core.promotion import Takeover, choose_takeover
from dray.scheduler.features.volumes.core.snapshots import (
    find_replica,
    plan_cleanup,
    plan_replication_round,
)
from dray.scheduler.store.core.volume_records import ReplicaPromotion
from tests.support.builders import an_info
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    LINEAGE,
    N1,
    N2,
    N3,
    N4,
    group_of,
    lose,
    protected,
    remove,
    take_over,
    with_node,
    with_record,
    with_state,
    with_store,
)


def report(snapshot_id):
    """Return the report of a node with one snapshot of the first copy."""
    snapshots = (PoolSnapshot(snapshot_id, LINEAGE, 5.0),)
    return ReplicaReport((PoolVolume("shop_data", "shop", "data", snapshots=snapshots),))


def drain(view, *nodes):
    """Drain some nodes."""
    for node in nodes:
        view = with_record(view, node, availability=Availability.DRAIN)
    return view


LOST = lose(protected())
DRAINED = drain(LOST, N2)
GOING_DOWN = replace(an_info(2), is_shutting_down=True)


@pytest.mark.parametrize(
    ("view", "with_drained", "takes_over"),
    [
        pytest.param(DRAINED, True, True, id="it can hand the volume on"),
        pytest.param(DRAINED, False, False, id="not asked for"),
        pytest.param(drain(DRAINED, N3, N4), True, False, id="no node could follow"),
        pytest.param(with_node(DRAINED, N2, info=GOING_DOWN), True, False, id="going down"),
        pytest.param(
            with_record(LOST, N2, availability=Availability.PAUSE), True, False, id="pause"
        ),
        pytest.param(remove(DRAINED, N2), True, False, id="removed since its report"),
    ],
)
def test_a_drained_node_takes_over_only_to_hand_the_volume_on(view, with_drained, takes_over):
    """Otherwise the current copy would be on a node that cannot run its services."""
    reports = {N2: report("a")}
    chosen = choose_takeover(view, group_of(view), [N2], reports, 1.0, with_drained=with_drained)
    assert isinstance(chosen, Takeover) == takes_over


def test_the_loss_is_bounded_without_an_observation_of_the_old_node():
    """A new leader may never have heard from it. The expired lease still proves the stop."""
    nodes = {node: seen for node, seen in LOST.observed.nodes.items() if node != N1}
    view = replace(LOST, observed=replace(LOST.observed, nodes=nodes))
    assert take_over(view, 20.0, n2=30.0).loss_max_s == 10.0


def test_a_host_that_was_never_seen_to_fall_silent_does_not_shorten_the_stop():
    """The time 0 means unknown, and is not compared with the clock."""
    assert take_over(LOST, 2_000.0, n2=2_010.0).loss_max_s == 10.0


@pytest.mark.parametrize(
    ("snapshot_id", "generation", "with_origin", "is_found"),
    [
        pytest.param("promoted", 2, True, True, id="the origin"),
        pytest.param("promoted", 2, False, False, id="not asked for"),
        pytest.param("earlier", 2, True, False, id="another snapshot of the old copy"),
        pytest.param("promoted", 3, True, False, id="the volume was replaced again"),
    ],
)
def test_of_an_earlier_copy_only_the_origin_of_the_current_one_counts(
    snapshot_id, generation, with_origin, is_found
):
    """Any other snapshot would bring back data that the current copy never had, or has lost."""
    view = with_state(protected(), promotions=(ReplicaPromotion(1, LINEAGE, "promoted"),))
    pin = replace(view.snapshot.volume_pins[DATA], generation=generation)
    volumes = group_of(with_store(view, volume_pins={DATA: pin})).volumes
    replica = find_replica(volumes, report(snapshot_id), with_origin=with_origin)
    assert (replica is not None) == is_found


def test_a_group_without_replicated_volumes_has_no_replica():
    """Its volumes may still wait for their conversion."""
    assert find_replica((), report("a")) is None


def test_a_surplus_replica_stays_while_the_current_copy_is_unreadable():
    """It may be the only data that is left."""
    [stored] = report("a").volumes
    assert plan_cleanup(protected(), N3, stored, ())
    view = with_node(protected(), N1, unreadable_volumes=frozenset({"shop_data"}))
    assert plan_cleanup(view, N3, stored, ()) is None


@pytest.mark.parametrize(("received", "obsolete"), [("b", ("a",)), ("other", ("a", "b", "c"))])
def test_a_node_that_sends_changes_itself_keeps_what_follows_the_parent(received, obsolete):
    """It may be sending one of those right now. Without a parent it cannot be."""
    snapshots = tuple(PoolSnapshot(snapshot_id, LINEAGE) for snapshot_id in "abc")
    source = ReplicaReport((PoolVolume("shop_data", snapshots=snapshots),), sends_changes=True)
    volumes = group_of(protected()).volumes
    [plan] = plan_replication_round(
        volumes, source, report(received), other_holders=(), are_others_synced=True
    )
    assert plan.obsolete_on_source == obsolete
