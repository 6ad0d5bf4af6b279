"""Decides whether a volume may be forked into another, and builds the fork's pin."""

from __future__ import annotations

from dray.cluster.replication import PoolSnapshot
from dray.data.backups import format_adoption_hint
from dray.data.kinds import classify_driver
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import VolumeSpec
from dray.names import NodeId
from dray.scheduler.features.volumes.core import restore_plan
from dray.scheduler.features.volumes.core.backups.volumes import PolicyVolume
from dray.scheduler.features.volumes.core.inventory.unowned import find_external_spec
from dray.scheduler.features.volumes.core.moves import check_placement
from dray.scheduler.features.volumes.core.promotion import Takeover, promote_volumes
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.planning.replication.groups import GroupVolume, VolumeGroup, list_groups
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def check_fork(
    view: ReplicationView, source: PolicyVolume, destination: PolicyVolume, *, is_tenant: bool
) -> tuple[NodeId, tuple[str, ...]]:
    """Check a fork by the rules of a restore on the source's node; return that, and warnings.

    Raises:
        DrayError: It is refused.
    """
    snapshot, nodes, key = view.snapshot, view.observed.nodes, destination.key
    groups = {volume.key: group for group in list_groups(snapshot) for volume in group.volumes}
    siblings = groups[source.key].replicated if source.key in groups else ()
    original = next((volume for volume in siblings if volume.key == source.key), None)
    if original is None:
        raise FailedPrecondition(
            f"{source.display_name} is not a replicated volume, so it has no snapshots",
            hint=f"copy a backup of it: `dray volume restore {source.display_name} --at latest "
            f"--into {destination.display_name}`",
        )
    if key.volume == source.key.volume:
        raise InvalidRequest(f"{source.display_name} cannot be forked into itself")
    if external := find_external_spec(snapshot, key):
        raise FailedPrecondition(
            f"{destination.display_name} is external", hint=format_adoption_hint(external)
        )
    spec = restore_plan.describe_destination(
        snapshot, destination, may_be_undeclared=not is_tenant
    ).made
    if spec is None or not classify_driver(spec.driver, spec.driver_opts).is_managed:
        raise FailedPrecondition(
            f"{destination.display_name} is not a volume that Docker stores on its node"
        )
    if original.pin.is_held:
        raise FailedPrecondition(
            f"{source.display_name} is being moved or replaced", hint="retry when that has finished"
        )
    node_id = original.pin.node_id
    if not view.is_connected(node_id):
        raise FailedPrecondition(
            f"{source.display_name} is on {view.name_of(node_id)}, which does not respond",
            hint="see `dray node ls`",
        )
    users = list_services(snapshot, key)
    check_placement(snapshot, users, snapshot.nodes[node_id], nodes, action="fork")
    restore_plan.refuse_if_in_use(snapshot, nodes, key)
    warnings = [
        f"{destination.display_name} shares a service with {volume_display_name(snapshot, pin)} on "
        f"{pinned_node_name(snapshot, pin)}, which must be moved or forked before that can start"
        for other, pin in sorted(snapshot.volume_pins.items())
        if other.project == key.project
        and other != key
        and pin.node_id != node_id
        and not (pin.is_removed or pin.export)
        and users & list_services(snapshot, other)
    ]
    warnings += (
        f"{source.display_name} shares a service with {volume.display_name}; forks of the two are "
        "from different instants, unless that service is stopped"
        for volume in siblings
        if volume is not original
    )
    return node_id, tuple(warnings)


def find_fork_source(snapshot: Snapshot, volume: PolicyVolume) -> GroupVolume | None:
    """Return a volume that has snapshots; None: it is not replicated."""
    replicated = (item for group in list_groups(snapshot) for item in group.replicated)
    return next((item for item in replicated if item.key == volume.key), None)


def build_fork_pin(
    view: ReplicationView, key: VolumeKey, spec: VolumeSpec, node_id: NodeId, snapshot_id: str
) -> VolumePin:
    """Return the pin that makes a fork the current copy. A replicated one gets a new lineage.

    Raises:
        FailedPrecondition: A service has started on another copy meanwhile.
    """
    old = view.snapshot.volume_pins[key]
    is_pooled = old.replication is not None and old.replication.is_pooled
    if old.is_removed or not is_pooled or old.node_id == node_id:
        return restore_plan.build_restored_pin(view, key, node_id, snapshot_id)
    # As in a failover: the old node stays fenced, and sets its copy aside.
    restore_plan.refuse_if_in_use(view.snapshot, view.observed.nodes, key)
    takeover = Takeover(node_id, PoolSnapshot(snapshot_id), None)
    return promote_volumes(view, VolumeGroup((GroupVolume(spec, old),), {}), takeover)[0].pin
