"""What follows when a node loses its storage pool, or is to be removed with its data."""

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import AttemptReport, AttemptState, Mount, MountKind, VolumeLoss
from dray.scheduler.features.cluster.core.node_data import find_data_loss, list_drain_warnings
from dray.scheduler.features.volumes.core.backups.volumes import find_policy_volume
from dray.scheduler.features.volumes.core.intents import choose_destination
from dray.scheduler.features.volumes.core.promotion import is_copy_lost, is_failover_due
from dray.scheduler.features.volumes.core.restore_plan import choose_restore_node
from dray.scheduler.planning.reconcile.data.copies import nodes_with_readable_stale_copy
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import a_container, a_service, a_slot, a_task, node_id
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    cluster,
    group_of,
    lose,
    problem_of,
    protected,
    service,
    with_node,
    with_state,
)

N1, N2, N3 = map(node_id, (1, 2, 3))
TASK = a_task(1, a_slot(1, "db"))
NO_POOL = {"unreadable_volumes": frozenset({"shop_data"})}
NO_VOLUME = {"volumes": frozenset(), "has_reported_all_volumes": True}


def test_a_volume_on_a_ready_node_without_its_btrfs_pool_counts_as_lost():
    """A restore goes elsewhere, and the other messages name the failover."""
    view = with_node(protected(), N1, **NO_POOL)
    assert is_copy_lost(view, group_of(view))
    assert "dray volume failover shop/data" in problem_of(view)
    with pytest.raises(FailedPrecondition, match="dray volume failover"):
        choose_destination(view, group_of(view), N2)
    volume = find_policy_volume(view.snapshot, "shop", "data")
    assert choose_restore_node(view.snapshot, view.observed.nodes, volume, "").name == "n2"


@pytest.mark.parametrize("report", [NO_POOL, NO_VOLUME, {}])
@pytest.mark.parametrize("state", [AttemptState.FAILED, AttemptState.RUNNING, None])
def test_a_ready_node_fails_over_only_if_its_data_is_gone_and_its_task_failed(report, state):
    """A running container may still have the files."""
    view = with_node(cluster(service(), tasks={1: [TASK]}), N1, **report)
    attempts = {TASK.task_id: AttemptReport(TASK.task_id, 1, state)} if state else {}
    view = replace(view, observed=replace(view.observed, attempts=attempts))
    assert is_failover_due(view, group_of(view)) == bool(report and state is AttemptState.FAILED)


def with_pin(view, name=DATA.volume, **fields):
    """Replace all pins by one on n1, without replicas."""
    pins = {VolumeKey("shop", name): VolumePin("shop", name, N1, **fields)}
    return replace(view, snapshot=replace(view.snapshot, volume_pins=pins))


def with_directory(*, read_only=False, export=""):
    """Return a cluster whose service mounts /srv/db on n1."""
    mounts = (Mount(MountKind.BIND, "/srv/db", "/data", read_only=read_only),)
    spec = a_service("db", container=replace(a_container(), mounts=mounts))
    return with_pin(protected(spec), "/srv/db", export=export)


def with_anonymous_data(task_node, **options):
    """Return a cluster in which n3 has files of db in an anonymous volume."""
    spec = service(sources=())
    view = cluster(replace(spec, dray=replace(spec.dray, **options)), tasks={task_node: [TASK]})
    return with_node(view, N3, anonymous_data=frozenset({(TASK.slot, "/data")}))


REMOVALS = {
    "idle volume": (with_pin(protected(), is_made=True), N1, "volume move"),
    "down": (lose(with_pin(protected(), is_made=True)), N1, "volume failover"),
    "given up": (lose(with_pin(protected(), is_given_up=True)), N1, ""),
    "never created": (with_node(with_pin(protected()), N1, **NO_VOLUME), N1, ""),
    "directory": (with_directory(), N1, "/srv/db"),
    "read-only directory": (with_directory(read_only=True), N1, ""),
    "network directory": (with_directory(export="nfs4 files:/db"), N1, ""),
    "replicated": (protected(), N1, "volume move"),
    "replica": (protected(), N2, ""),
    "last replica": (lose(protected()), N2, "volume failover"),
    "replica of a lost pool": (with_node(protected(), N1, **NO_POOL), N2, "volume failover"),
    "one of two replicas": (lose(with_state(protected(), holders=(N2, N3))), N2, ""),
    "anonymous": (with_anonymous_data(3), N3, "anonymous"),
    "anonymous database after a drain": (
        with_node(with_anonymous_data(2), N3, anonymous_databases={(TASK.slot, "/data")}),
        N3,
        "anonymous",
    ),
    "external": (with_pin(protected(), is_external=True), N1, "name: shop_data"),
    "anonymous after a drain": (with_anonymous_data(2), N3, ""),
}


@pytest.mark.parametrize(("view", "node", "expected"), REMOVALS.values(), ids=REMOVALS)
def test_node_removal_predicts_the_loss_of_data_without_another_copy(view, node, expected):
    """The error says what to do first."""
    loss = find_data_loss(view.snapshot, view.observed.nodes, node)
    assert expected in str(loss) if expected else loss is None


@pytest.mark.parametrize(("task_node", "count"), [(3, 1), (2, 0)])
def test_a_drain_warns_of_the_anonymous_data_that_it_leaves_behind(task_node, count):
    """Not of a volume that its task has left earlier. Without `accept`, the task would stay."""
    view = with_anonymous_data(task_node, volume_loss=VolumeLoss.ACCEPT)
    assert len(list(list_drain_warnings(view.snapshot, view.observed.nodes, N3))) == count


@pytest.mark.parametrize("holders", [(), (N2,)])
def test_with_a_drain_assumed_only_a_volume_without_a_replica_counts_as_data_loss(holders):
    """It needs a replica."""
    view = with_state(protected(), holders=holders)
    loss = find_data_loss(view.snapshot, view.observed.nodes, N1, assumes_drain=True)
    assert (loss is None) == bool(holders)


@pytest.mark.parametrize(("report", "expected"), [({}, True), (NO_POOL, False)])
def test_a_stale_copy_is_offered_only_if_it_has_its_files(report, expected):
    """Docker lists it in both cases."""
    view = with_node(protected(), N3, volumes=frozenset({"shop_data"}), **report)
    pin = view.snapshot.volume_pins[DATA]
    offered = nodes_with_readable_stale_copy(view.snapshot, view.observed.nodes, pin)
    assert (N3 in offered) is expected
