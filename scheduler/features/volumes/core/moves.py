"""Checks whether a volume may move to a node, and drafts users' writes of pins."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dray.data.kinds import classify_driver
from dray.errors import FailedPrecondition, NotFound
from dray.model import NodeRecord, ServiceKey, ServiceModeKind, SlotKey, VolumeSpec
from dray.names import NodeId
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.core.rules.places import check_may_leave_place
from dray.scheduler.features.volumes.core.inventory.findings import (
    ANONYMOUS_DATABASE_FIX,
    describe_anonymous_database,
)
from dray.scheduler.features.volumes.core.inventory.unowned import check_movable, find_external_spec
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.planning.placement.eligibility import ineligibility_reason, may_be_eligible
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.copies import (
    NodeObservations,
    pin_volume_to_node,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.member_sets import find_set, list_member_pins
from dray.scheduler.planning.reconcile.data.users import find_owner_slots, list_services, list_tasks
from dray.scheduler.planning.replication.layers import find_layer_refusal
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.planning.replication.trial_placement import (
    TrialPlacement,
    list_sidecars,
    list_slots,
)
from dray.scheduler.state.core.lookup import find_node, refuse_if_unreadable
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import could_expand_to
from dray.views import MoveVolumeResponse


def volume_in_use_error(service: ServiceKey) -> FailedPrecondition:
    """Return the error for an operation that would lose data that a service may be writing."""
    name = f"{service.project}/{service.service}"
    hint = f"`dray stop {name}` first, or `dray stop -p {service.project}` for the whole project"
    return FailedPrecondition(f"{name} uses the volume", hint=hint)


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
    *,
    may_stop_member: bool = False,
    trials: TrialPlacement | None = None,
) -> VolumeSpec:
    """Return the declaration of a volume that may move now; `user` None: it was authorized before.

    With `may_stop_member`, a running member of a set is no obstacle: the move itself stops it.
    With `trials`, the node must also have the capacity and the ports for the services.

    Raises:
        DrayError: See `move_volume`.
    """
    project, volume, target = key.project, key.volume, find_node(snapshot, node_id)
    refuse_if_unreadable(snapshot, project=project)
    declared = [spec for spec in list_project_volumes(snapshot, project) if not spec.external]
    moved = next((spec for spec in declared if spec.name == volume), None)
    template = next((spec for spec in declared if could_expand_to(spec.name, volume)), None)
    if moved is None and template is not None:
        if not find_owner_slots(snapshot, key):
            raise FailedPrecondition(
                f"{project}/{volume} is not the volume of one replica, and has placeholders",
                hint="stop its service, back it up with `dray volume backup`, and run "
                f"`dray volume restore {project}/{volume} --at latest --node {target.name}`",
            )
        moved = replace(template, name=volume)
    if user is not None and (moved or find_external_spec(snapshot, key)):
        NameOwnership(snapshot, project, user).check_volume_write(volume)
    if moved is None:
        check_movable(snapshot, observed, key, target.name)
        raise NotFound(
            f"project {project} declares no volume {volume}", hint="see `dray volume ls`"
        )
    if not classify_driver(moved.driver, moved.driver_opts).is_managed:
        raise FailedPrecondition(
            f"volume {volume} is not stored by a node's Docker Engine, so there is nothing to move"
        )
    if gap := describe_anonymous_database(snapshot, observed, key, with_pinned=False):
        raise FailedPrecondition(f"{gap}, which would stay behind", hint=ANONYMOUS_DATABASE_FIX)
    check_may_leave_place(snapshot, key, "move")
    # Before asking the user to stop them.
    check_placement(snapshot, list_services(snapshot, key), target, observed, action="move")
    if trials and (reason := explain_misfit(snapshot, observed, key, node_id, trials)):
        raise FailedPrecondition(
            f"the services of volume {volume} could not start after the move: {reason}",
            hint="choose another node, or first stop or move what is in their way",
        )
    if refusal := find_layer_refusal(snapshot, observed, [key]):
        raise refusal
    slots = [task.slot for _, task in list_tasks(snapshot, key)]
    if slots and not (may_stop_member and _is_only_data_of_member(snapshot, key, slots)):
        raise volume_in_use_error(slots[0].service_key)
    if slots:
        _check_may_stop(snapshot, observed, slots, target)
    old = snapshot.volume_pins.get(key)
    if old is not None and any(copy.node_id == node_id for copy in old.stale_copies):
        name, label = target.name, volume_display_name(snapshot, old)
        raise FailedPrecondition(
            f"{name} has a stale copy of volume {label}",
            hint=f"remove it with `dray volume rm {label} --node {name}`, or use it with "
            f"`dray volume failover {label} --from {name}`",
        )
    return moved


def _is_only_data_of_member(snapshot: Snapshot, key: VolumeKey, slots: list[SlotKey]) -> bool:
    """Return whether one member, and perhaps its sidecars, could follow a volume."""
    return sum(find_set(snapshot, slot.service_key) is not None for slot in slots) == 1 and all(
        (record := snapshot.services.get(slot.service_key)) is not None
        and record.spec.mode.kind is ServiceModeKind.REPLICATED
        and [pin.volume for pin in list_member_pins(snapshot, slot)] == [key.volume]
        for slot in slots
    )


def explain_misfit(
    snapshot: Snapshot,
    observed: NodeObservations,
    key: VolumeKey,
    node_id: NodeId,
    trials: TrialPlacement,
) -> str:
    """Return why placement would refuse a volume's services on a node, once they are started."""
    services, owners = list_services(snapshot, key), find_owner_slots(snapshot, key)
    together = (*services, *(() if owners else list_sidecars(snapshot, services)))
    slots = list_slots(snapshot, together, owners, with_stopped=True)
    return trials.explain_refusal(snapshot, observed, slots, node_id)


def _check_may_stop(
    snapshot: Snapshot, observed: NodeObservations, slots: list[SlotKey], target: NodeRecord
) -> None:
    """Refuse to stop tasks for a node that could not take them, or would lack some data."""
    name = f"{slots[0].project}/{slots[0].service}"
    if any(slot in slots for node in observed.values() for slot, _ in node.anonymous_data):
        raise FailedPrecondition(
            f"{name} has data in an anonymous volume, which would stay behind",
            hint=f"if it may be lost, run `dray stop {name}` first",
        )
    view = ReplicationView(snapshot, ObservedState(observed), 0.0)
    if reason := view.explain_unavailable(target.node_id):
        raise FailedPrecondition(
            f"{name} could not start after the move: {reason}",
            hint=f"choose another node; to move it anyway, run `dray stop {name}` first",
        )


def describe_moved_member(snapshot: Snapshot, key: VolumeKey) -> Iterator[str]:
    """Yield what the end of a move does not imply: that its member serves, or is apart."""
    pin = snapshot.volume_pins.get(key)
    for service in sorted(list_services(snapshot, key)):
        if pin is None or (member_set := find_set(snapshot, service)) is None:
            continue
        name = f"{service.project}/{service.service}"
        if not snapshot.services[service].spec.is_stopped:
            yield f"{name} has yet to start there: see `dray ps -p {service.project}`"
        together = [
            member
            for member in member_set.members
            if any(other.node_id == pin.node_id for other in list_member_pins(snapshot, member))
        ]
        if len(together) > 1:
            yield f"{member_set.format_members(together)} of set {member_set.name} share that node"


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
