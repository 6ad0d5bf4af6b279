"""Checks whether a volume may move to a node, and drafts users' writes of pins."""

from __future__ import annotations

from dray.errors import FailedPrecondition, NotFound
from dray.model import NodeRecord, ServiceKey, VolumeSpec, is_in_engine
from dray.names import NodeId
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.planning.placement.eligibility import ineligibility_reason, may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import (
    NodeObservations,
    pin_volume_to_node,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.users import list_services, list_tasks
from dray.scheduler.state.core.lookup import find_node, refuse_if_unreadable
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to
from dray.views import MoveVolumeResponse


def volume_in_use_error(service: ServiceKey) -> FailedPrecondition:
    """Return the error for an operation that would lose data that a service may be writing."""
    name = f"{service.project}/{service.service}"
    return FailedPrecondition(f"{name} uses the volume", hint=f"`dray stop {name}` first")


def move_volume(
    snapshot: Snapshot,
    project: str,
    volume: str,
    node: str,
    call: WriteContext,
    observed: NodeObservations | None = None,
) -> Draft:
    """Pin a volume to the node that has its data now.

    It counts as made there: if the copy is missing after all, no empty volume takes its place.

    Args:
        volume: Docker's name of the volume.
        node: The node, by name or id.
        observed: The leader's view of nodes; None: this scheduler does not lead.

    Raises:
        NotFound: The project has no such volume, or there is no such node.
        PermissionDenied: It is another project's.
        FailedPrecondition: Its data is not on a node; a service that mounts it cannot run on the
            node, or has tasks that may write to the old copy; or the node has a stale copy.
    """
    key, node_id = VolumeKey(project, volume), find_node(snapshot, node).node_id
    check_move(snapshot, observed or {}, key, node_id, call.user)
    pin = pin_volume_to_node(snapshot, key, node_id, call.now_unix_s, is_made=True)
    return pin_draft(snapshot, pin, MoveVolumeResponse())


def check_move(
    snapshot: Snapshot,
    observed: NodeObservations,
    key: VolumeKey,
    node_id: NodeId,
    user: str | None = None,
) -> VolumeSpec:
    """Return the declaration of a volume that may move now; `user` None: it was authorized before.

    Raises:
        DrayError: See `move_volume`.
    """
    project, volume, target = key.project, key.volume, find_node(snapshot, node_id)
    refuse_if_unreadable(snapshot, project=project)
    record = snapshot.projects.get(project)
    declared = [spec for spec in record.spec.volumes if not spec.external] if record else []
    moved = next((spec for spec in declared if spec.name == volume), None)
    if moved is None and any(could_expand_to(spec.name, volume) for spec in declared):
        raise FailedPrecondition(
            f"{project}/{volume} belongs to one replica, and such a volume cannot be moved",
            hint="stop its service, back it up with `dray volume backup`, and run "
            f"`dray volume restore {project}/{volume} --at latest --node {target.name}`",
        )
    if moved is None:
        raise NotFound(
            f"project {project} declares no volume {volume}", hint="see `dray volume ls`"
        )
    if user is not None:
        NameOwnership(snapshot, project, user).check_volume_write(volume)
    if not is_in_engine(moved.driver, moved.driver_opts):
        raise FailedPrecondition(
            f"volume {volume} is not stored by a node's Docker Engine, so there is nothing to move"
        )
    # Before asking the user to stop them.
    check_placement(snapshot, list_services(snapshot, key), target, observed, action="move")
    for _, task in list_tasks(snapshot, key):
        raise volume_in_use_error(task.slot.service_key)
    old = snapshot.volume_pins.get(key)
    if old is not None and any(copy.node_id == node_id for copy in old.stale_copies):
        name, label = target.name, volume_display_name(snapshot, old)
        raise FailedPrecondition(
            f"{name} has a stale copy of volume {label}",
            hint=f"remove it with `dray volume rm {label} --node {name}`, or use it with "
            f"`dray volume recover {label} --from {name}`",
        )
    return moved


def check_placement(
    snapshot: Snapshot,
    services: frozenset[ServiceKey],
    target: NodeRecord,
    observed: NodeObservations,
    *,
    action: str,
) -> None:
    """Refuse a node that a service's constraints, platforms or tolerations exclude.

    Without the node's report, only its stored name, role, labels and taints are checked.
    """
    observation = observed.get(target.node_id)
    info = observation.info if observation else None
    for key in sorted(services):
        spec = snapshot.services[key].spec
        if info is not None:
            reason = ineligibility_reason(spec, target, info, has_task=False)
        elif may_be_eligible(spec, target):
            reason = ""
        else:
            reason = "does not meet its placement constraints or tolerations"
        if reason:
            raise FailedPrecondition(
                f"{key.project}/{key.service} could not start after the {action}: "
                f"{target.name} {reason}",
                hint="choose another node, or first change the node's labels or taints, or the "
                "service's placement",
            )


def pin_draft(snapshot: Snapshot, pin: VolumePin, reply: object) -> Draft:
    """Return a user's direct change of a pin.

    Raises:
        VolumeBusy: An operation is changing the volume.
    """
    check_editable(snapshot, snapshot.volume_pins.get(VolumeKey(pin.project, pin.volume)))
    return add_pins(snapshot, Draft((), (), snapshot, reply, pin.project), [pin])
