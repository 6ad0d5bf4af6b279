"""Decides whether a volume may be forked into another, and builds the fork's pin."""

from __future__ import annotations

from dataclasses import dataclass, replace

from dray.cluster.replication import PoolSnapshot
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import VolumeSpec, is_in_engine
from dray.scheduler.api.writes.core.draft import Draft, WriteContext
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name, volume_display_name
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.volumes.backups.core import restore_plan
from dray.scheduler.volumes.backups.core.volumes import PolicyVolume
from dray.scheduler.volumes.core.groups import GroupVolume, VolumeGroup, list_groups
from dray.scheduler.volumes.core.moves import check_placement, pin_draft
from dray.scheduler.volumes.core.nodes import ClusterView
from dray.scheduler.volumes.core.promotion import Takeover, promote_volumes
from dray.scheduler.volumes.core.releases import pin_new_lineage
from dray.views import ForkVolumeResponse

__all__ = ["ForkPlan", "draft_fork_pin", "plan_fork"]


@dataclass(frozen=True, slots=True)
class ForkPlan:
    """A fork that may be made.

    Attributes:
        source: The volume that is copied.
        key: The destination.
        spec: Its name, key and labels.
        group: Its group; None: it is not replicated.
        warnings: What the user should know before agreeing.
    """

    source: GroupVolume
    key: VolumeKey
    spec: VolumeSpec
    group: VolumeGroup | None
    warnings: tuple[str, ...]


def plan_fork(
    view: ClusterView, source: PolicyVolume, destination: PolicyVolume, *, is_tenant: bool
) -> ForkPlan:
    """Check a fork by the rules of a restore on the source's node.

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
    spec = restore_plan.describe_destination(
        snapshot, destination, may_be_undeclared=not is_tenant
    ).made
    if spec is None or not is_in_engine(spec.driver, spec.driver_opts):
        raise FailedPrecondition(
            f"{destination.display_name} is not a volume that Docker stores on its node"
        )
    for volume in (source, destination):
        if volume.pin is not None and volume.pin.is_held:
            raise FailedPrecondition(
                f"{volume.display_name} is being moved, converted or reverted",
                hint="retry when that has finished",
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
    return ForkPlan(original, key, spec, groups.get(key), tuple(warnings))


def draft_fork_pin(
    view: ClusterView,
    plan: ForkPlan,
    snapshot_id: str,
    reply: ForkVolumeResponse,
    call: WriteContext,
) -> Draft:
    """Make the fork the current copy. A replicated destination gets a new lineage.

    Raises:
        FailedPrecondition: A service has started on another copy meanwhile.
    """
    snapshot, nodes, node_id = view.snapshot, view.observed.nodes, plan.source.pin.node_id
    old = snapshot.volume_pins.get(plan.key)
    if old is None or old.is_removed or not (old.replication and old.replication.is_pooled):
        draft = restore_plan.pin_restored_volume(snapshot, nodes, plan.key, node_id, call)
        return replace(draft, reply=reply)
    volume = GroupVolume(plan.spec, old)
    if old.node_id == node_id:
        pin = pin_new_lineage(snapshot, volume.pin, snapshot_id, call.now_unix_s)
    else:  # as in a failover: the old node stays fenced, and sets its copy aside
        restore_plan.refuse_if_in_use(snapshot, nodes, plan.key)
        takeover = Takeover(node_id, PoolSnapshot(snapshot_id), None)
        pin = promote_volumes(view, VolumeGroup((volume,), {}), takeover)[0].pin
    return pin_draft(snapshot, pin, reply)
