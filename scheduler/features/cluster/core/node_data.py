"""Finds the data that the cluster gives up when it drains or removes a node."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from dray.errors import FailedPrecondition
from dray.model import GLOBAL_KINDS, Availability, SlotKey
from dray.names import NodeId
from dray.restic.location import parse_location
from dray.scheduler.planning.reconcile.data.anonymous_pins import (
    find_pinned,
    find_unpinned_files,
)
from dray.scheduler.planning.reconcile.data.copies import (
    NodeObservations,
    current_copy,
    is_copy_gone,
    is_copy_unreadable,
    is_node_lost,
    stale_copy_on,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.planning.reconcile.data.member_sets import list_member_pins
from dray.scheduler.planning.reconcile.data.users import list_mounts
from dray.scheduler.planning.replication.drains import list_movable_volumes
from dray.scheduler.planning.replication.trial_placement import list_slots
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX: Final = 5


class _Data(NamedTuple):
    name: str
    advice: str


def find_data_loss(
    snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId, *, assumes_drain: bool = False
) -> FailedPrecondition | None:
    """Return the error that names the data which only a node has; None: it has none.

    With `assumes_drain`, the volumes that a drain moves do not count.
    """
    moving = list_movable_volumes(snapshot, node_id) if assumes_drain else ()
    pins = (pin for pin in snapshot.volume_pins.values() if _has_local_data(snapshot, pin))
    found = (_find_last_copy(snapshot, nodes, pin, node_id) for pin in pins)
    lost = sorted(data for data in found if data and data.name not in moving)
    drain = f"`dray node drain {snapshot.nodes[node_id].name}` or "
    # A database counts even if its slot has started anew elsewhere.
    reported = nodes[node_id].anonymous_databases if node_id in nodes else ()
    databases = {(slot, path) for slot, path in reported if slot.service_key in snapshot.services}
    # A new leader has no report of a node that is down.
    stored = [pin for pin in snapshot.database_pins.values() if pin.node_id == node_id]
    if _is_unreported(nodes, node_id):
        databases |= {(pin.slot, pin.path) for pin in stored if not pin.task_id}
    for item in sorted(databases.union(_list_anonymous_data(snapshot, nodes, node_id))):
        if (pin := find_pinned(snapshot, *item)) and _has_volume(nodes, node_id, pin):
            continue  # it was judged like a named volume
        stays = item in databases or find_unpinned_files(snapshot, nodes.get(node_id), item[0])
        commands = f"{'' if stays else drain}`dray volume rm`"
        advice = f"copy it to a named volume, or give it up with {commands}"
        lost.append(_Data(_name_anonymous_volume(*item), advice))
    paths = {pin.slot: pin.path for pin in stored if pin.task_id}
    for task, database in list_layer_databases(snapshot, node_id, nodes.get(node_id)):
        paths[task.slot] = database.path
    for slot, path in paths.items():
        name = f"{slot.project}/{slot.service} (in its container, at {path})"
        lost.append(_Data(name, "move it to a volume, as `dray status` describes"))
    lost += _list_backups(snapshot, nodes, node_id)
    if not lost:
        return None
    names = join_truncated([data.name for data in lost], _NAMES_SHOWN_MAX)
    more = " (the command then names the step for the next one)" if len(lost) > 1 else ""
    return FailedPrecondition(
        f"node {snapshot.nodes[node_id].name} has the data of {names}",
        hint=f"first {lost[0].advice}{more}; with --force the data stays on the host, but the "
        "cluster loses it",
    )


def list_drain_warnings(
    snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId
) -> Iterator[str]:
    """Yield the files that a drain leaves behind; as a rule, their task stays with them."""
    names = [
        _name_anonymous_volume(slot, path)
        for slot, path in _list_anonymous_data(snapshot, nodes, node_id)
        if not list_member_pins(snapshot, slot)
        if not find_unpinned_files(snapshot, nodes.get(node_id), slot)
    ]
    if names:
        yield (
            f"the data of {join_truncated(names, _NAMES_SHOWN_MAX)} stays on "
            f"{snapshot.nodes[node_id].name}: a task on another node starts without it"
        )


def check_drain_keeps_databases(
    snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId
) -> None:
    """Refuse a new drain that ends a global service's container with a database; others stay.

    Raises:
        FailedPrecondition: It would.
    """
    node = snapshot.nodes[node_id]
    for task, database in list_layer_databases(snapshot, node_id, nodes.get(node_id)):
        key = task.slot.service_key
        is_stopped = snapshot.services[key].spec.mode.kind in GLOBAL_KINDS
        if is_stopped and node.availability is not Availability.DRAIN:
            raise FailedPrecondition(
                f"a drain of {node.name} would take the database at {database.path} from "
                f"{key.project}/{key.service}, because it is outside any volume",
                hint="move it to a volume, as `dray status` describes, or give it up with "
                f"`dray node drain --force {node.name}`",
            )


def list_layer_warnings(
    snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId
) -> Iterator[str]:
    """Yield what a drain does to each service that has a database in its container."""
    found = list_layer_databases(snapshot, node_id, nodes.get(node_id))
    for key, database in {task.slot.service_key: database for task, database in found}.items():
        spec = snapshot.services[key].spec
        effect = f"it stays on {snapshot.nodes[node_id].name}, and is down with it"
        if spec.mode.kind in GLOBAL_KINDS:
            effect = "its next container starts without it"
        yield (
            f"{key.project}/{key.service} has a database at {database.path}, outside any volume: "
            f"{effect}"
        )


def _list_backups(snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId) -> Iterator[_Data]:
    """Yield the backup targets that a node stores, as long as they can still be saved."""
    if is_node_lost(snapshot, nodes, node_id):
        return
    for name, target in sorted(snapshot.backup_targets.items()):
        if parse_location(target.spec.url).node in (node_id, snapshot.nodes[node_id].name):
            advice = (
                f"copy its directory elsewhere and run `dray backup-target add {name} URL "
                f"--replace`, or give it up with `dray backup-target rm {name}`"
            )
            yield _Data(f"backup target {name}", advice)


def _is_unreported(nodes: NodeObservations, node_id: NodeId) -> bool:
    return node_id not in nodes or not nodes[node_id].has_reported_all_volumes


def _has_local_data(snapshot: Snapshot, pin: VolumePin) -> bool:
    if pin.export or pin.is_removed or pin.is_given_up:
        return False
    if not pin.volume.startswith("/") or pin.project not in snapshot.projects:
        return True
    return any(m.is_written for m in list_mounts(snapshot, VolumeKey(pin.project, pin.volume)))


def _find_last_copy(
    snapshot: Snapshot, nodes: NodeObservations, pin: VolumePin, node_id: NodeId
) -> _Data | None:
    """Return a node's copy if it is the current one, or the last that could replace a lost one."""
    name, is_directory = volume_display_name(snapshot, pin), pin.volume.startswith("/")
    is_down = is_node_lost(snapshot, nodes, pin.node_id)
    # A node reports neither directories nor external volumes; any other exists only if reported.
    copy = replace(current_copy(snapshot, pin), is_made=not (is_directory or pin.is_external))
    is_gone = is_copy_gone(snapshot, nodes, pin.volume, copy)
    recover = _Data(name, f"recover it with `dray volume failover {name}` or `dray volume restore`")
    if pin.node_id != node_id:
        if not (is_down or is_gone or is_copy_unreadable(nodes, pin)):
            return None
        holders = pin.replication.holders if pin.replication else ()
        has_other = any(n != node_id and not is_node_lost(snapshot, nodes, n) for n in holders)
        is_readable = not is_copy_unreadable(nodes, pin, node_id)
        has_copy = node_id in holders or (is_readable and stale_copy_on(snapshot, pin, node_id))
        return recover if has_copy and not has_other else None
    if is_gone:
        return None
    if is_down:
        return recover
    if is_directory:
        return _Data(name, f"back it up, and run `dray volume restore {name} --node NODE`")
    if pin.is_external:
        return _Data(name, f"replace `external` by `name: {pin.volume}`, deploy, and move {name}")
    return _Data(name, f"run `dray volume move {name} NODE` or `dray volume rm {name}`")


def _has_volume(nodes: NodeObservations, node_id: NodeId, pin: VolumePin) -> bool:
    return node_id in nodes and pin.volume in nodes[node_id].volumes


def _list_anonymous_data(
    snapshot: Snapshot, nodes: NodeObservations, node_id: NodeId
) -> Iterator[tuple[SlotKey, str]]:
    """Yield the anonymous volumes with files whose slots have not started anew elsewhere."""
    node = nodes.get(node_id)
    if node is None or not node.anonymous_data:
        return
    services = {slot.service_key for slot, _ in node.anonymous_data}
    waiting = set(list_slots(snapshot, services, with_stopped=True))
    for other, assignment in snapshot.assignments.items():
        if other != node_id:
            waiting.difference_update(task.slot for task in assignment.tasks)
    yield from ((slot, path) for slot, path in sorted(node.anonymous_data) if slot in waiting)


def _name_anonymous_volume(slot: SlotKey, path: str) -> str:
    return f"{slot.project}/{slot.service}.{slot.slot} (an anonymous volume at {path})"
