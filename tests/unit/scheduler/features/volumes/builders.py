"""Builds and changes the state of a cluster with replicated volumes."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.replication import PoolSnapshot, PoolVolume, ReplicaReport, WriteLease
from dray.model import (
    ConstraintOp,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    ServiceExtensions,
    VolumeSpec,
)
from dray.scheduler.features.volumes.core.health import (
    GroupHealth,
    HolderHealth,
    describe_volumes,
    find_problem,
)
from dray.scheduler.features.volumes.core.promotion import choose_takeover
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.replication.groups import list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import ProjectRecord, SchedulerRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from tests.support import builders
from tests.support.builders import a_node, a_record, an_id, an_info, node_id

NOW_S = 1_000.0
LINEAGE = "1-5000"


def service(name="db", sources=("data",), loss_max_s=60.0, **options):
    """Return a service that mounts volumes."""
    mounts = tuple(Mount(MountKind.VOLUME, source, f"/{source}") for source in sources)
    container = replace(builders.a_container(), mounts=mounts)
    extensions = ServiceExtensions(volume_loss_max_s=loss_max_s)
    return builders.a_service(name, container=container, dray=extensions, **options)


def cluster(*services, zones="aaaa", tasks=None, is_held=False) -> ReplicationView:
    """Return a node for each letter of `zones`; n1 has the volumes data and wal."""
    specs = tuple(VolumeSpec(key, f"shop_{key}", copies=2) for key in ("data", "wal"))
    state = VolumeReplication(is_pooled=True)
    operation = VolumeOperation("1", "restore", "restoring", is_holding=True) if is_held else None
    pins = (
        VolumePin("shop", s.name, node_id(1), 5.0, True, replication=state, operation=operation)
        for s in specs
    )
    nodes = [a_node(number, labels={"zone": zone}) for number, zone in enumerate(zones, 1)]
    snapshot = replace(
        builders.a_snapshot(map(a_record, services), tasks, nodes=nodes),
        projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=specs))},
        volume_pins={VolumeKey("shop", pin.volume): pin for pin in pins},
    )
    ready = NodeObservation(NodeCondition.READY, 0.0, volumes=frozenset(s.name for s in specs))
    observed = {node_id(n): replace(ready, info=an_info(n)) for n in range(1, len(zones) + 1)}
    return ReplicationView(snapshot, ObservedState(observed), NOW_S)


N1, N2, N3, N4 = map(node_id, (1, 2, 3, 4))
DATA = VolumeKey("shop", "shop_data")
LEASE = WriteLease(b"a", (N2, N3), is_acquired=True)


def group_of(view):
    """Return the group of shop/data."""
    return list_groups(view.snapshot)[0]


def with_state(view, **changes):
    """Change the stored state of shop/data."""
    pin = view.snapshot.volume_pins[DATA]
    pins = {DATA: replace(pin, replication=replace(pin.replication, **changes))}
    return replace(view, snapshot=replace(view.snapshot, volume_pins=pins))


def with_node(view, node, **changes):
    """Change what the leader has observed of a node."""
    nodes = {**view.observed.nodes, node: replace(view.observed.nodes[node], **changes)}
    return replace(view, observed=replace(view.observed, nodes=nodes))


def with_record(view, node, **changes):
    """Change a node's record."""
    nodes = {**view.snapshot.nodes, node: replace(view.snapshot.nodes[node], **changes)}
    return replace(view, snapshot=replace(view.snapshot, nodes=nodes))


def with_managers(view, *nodes, store_signer="ca"):
    """Make nodes managers; without a signer, their etcd is external."""
    for node in nodes:
        view = with_record(view, node, is_manager=True)
    schedulers = {an_id(1): SchedulerRecord(an_id(1), "n1:7400", store_signer=store_signer)}
    return replace(view, snapshot=replace(view.snapshot, schedulers=schedulers))


def protected(spec=None):
    """Return a cluster in which shop/data on n1 has a lease, a replica on n2, and may lose 60 s."""
    view = with_state(cluster(spec or service()), holders=(N2,), leases=(LEASE,))
    return with_node(view, N1, has_reported_all_volumes=True)


def lose(view, node=N1, for_s=100.0, **changes):
    """Let a node be down."""
    return with_node(
        view, node, condition=NodeCondition.DOWN, condition_since_unix_s=NOW_S - for_s, **changes
    )


def take_over(view, stopped_s, **ages_s):
    """Choose among replicas of these ages, by node name."""
    reports = {
        node_id(int(name[1])): ReplicaReport(
            (PoolVolume("shop_data", snapshots=(PoolSnapshot(name, LINEAGE, age_s),)),)
        )
        for name, age_s in ages_s.items()
    }
    return choose_takeover(view, group_of(view), list(reports), reports, stopped_s)


def describe(view, age_s=5.0):
    """Return shop/data as `volume ls` gets it."""
    return next(describe_volumes(view, group_of(view), {N2: age_s}, ""))


def problem_of(view, **fields):
    """Return the problem of shop/data, whose replica is 5 s old."""
    health = GroupHealth({N2: HolderHealth(95.0, is_synced=True)}, **fields)
    return find_problem(view, group_of(view), health, 100.0)


IN_ZONE_A = Placement((PlacementConstraint("node.labels.zone", ConstraintOp.EQUAL, "a"),))


def declare(view, *volumes):
    """Replace the volumes in the project's file."""
    return with_store(view, projects={"shop": ProjectRecord(ProjectSpec("shop", volumes=volumes))})


def with_copies(view, copies):
    """Ask for a number of copies of shop/data."""
    return declare(view, VolumeSpec("data", "shop_data", copies=copies))


def remove(view, node):
    """Remove a node from the cluster."""
    view = with_store(view, nodes={k: v for k, v in view.snapshot.nodes.items() if k != node})
    nodes = {k: v for k, v in view.observed.nodes.items() if k != node}
    return replace(view, observed=replace(view.observed, nodes=nodes))


def with_container(spec, **changes):
    """Change a service's container."""
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, **changes)))


def with_extensions(spec, **changes):
    """Change a service's `x-dray`."""
    return replace(spec, dray=replace(spec.dray, **changes))


def also_mounting(spec, *mounts):
    """Add mounts to a service."""
    return with_container(spec, mounts=(*spec.task.container.mounts, *mounts))


def with_store(view, **changes):
    """Change the store."""
    return replace(view, snapshot=replace(view.snapshot, **changes))
