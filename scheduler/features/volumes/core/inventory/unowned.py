"""Decides what is possible with data that is no named volume of its project.

An external volume is backed up and restored where it is. It is never moved: that would delete the
original, which other programs on its node may expect there. The same holds for a host directory.
"""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.data.backups import format_adoption_hint
from dray.errors import FailedPrecondition
from dray.model import NodeRecord, VolumeSpec
from dray.scheduler.planning.reconcile.data.copies import NodeObservations, volume_display_name
from dray.scheduler.planning.reconcile.data.users import (
    list_services,
    list_tasks,
    strip_slot_suffix,
)
from dray.scheduler.planning.reconcile.data.volumes import is_external_pin_valid
from dray.scheduler.store.core.records import VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey


def find_external_spec(snapshot: Snapshot, key: VolumeKey) -> VolumeSpec | None:
    """Return the declaration of a volume that its project has only as external, or None."""
    record = snapshot.projects.get(key.project)
    specs = [spec for spec in record.spec.volumes if spec.name == key.volume] if record else []
    return specs[0] if specs and all(spec.external for spec in specs) else None


def locate_external(snapshot: Snapshot, key: VolumeKey) -> VolumePin | None:
    """Return the pin of an external volume; None: the volume is not external.

    Raises:
        FailedPrecondition: Another project owns it, or its services may use another node's copy.
    """
    if (spec := find_external_spec(snapshot, key)) is None:
        return None
    name, pin = f"{key.project}/{spec.key}", snapshot.volume_pins.get(key)
    if pin is not None and not pin.is_external:  # the project created it before
        return pin
    _refuse_if_owned(snapshot, key, name)
    services = (s for s in list_services(snapshot, key) if s.project == key.project)
    nodes = {node for node, task in list_tasks(snapshot, key) if task.slot.project == key.project}
    if (
        pin is None
        or nodes - {pin.node_id}
        or not all(
            is_external_pin_valid(snapshot, pin, snapshot.services[s].spec) for s in services
        )
    ):
        raise FailedPrecondition(
            f"{name} is external, and is not tied to one node's disk",
            hint=f"if it is a local volume, {format_adoption_hint(spec)}",
        )
    return pin


def check_movable(snapshot: Snapshot, nodes: NodeObservations, key: VolumeKey, target: str) -> None:
    """Raise `FailedPrecondition` for a host directory, and an external or unpinned volume."""
    if key.volume.startswith("/") and list_services(snapshot, key):
        name = f"{key.project}/{key.volume}"
        raise FailedPrecondition(
            f"{name} is a host directory, which dray does not move",
            hint=f"to copy it through a backup target, stop its services, and run `dray volume "
            f"backup {name}` and `dray volume restore {name} --at latest --node {target}`",
        )
    if spec := find_external_spec(snapshot, key):
        _refuse_if_owned(snapshot, key, name := f"{key.project}/{spec.key}")
        raise FailedPrecondition(
            f"{name} is external, and a move would delete it from its node",
            hint=format_adoption_hint(spec),
        )
    for node in nodes.values():
        project, label = node.volume_keys.get(key.volume, ("", ""))
        if project == key.project and (anonymous := parse_anonymous_key(label)):
            raise FailedPrecondition(
                f"{project}/{label} is an anonymous volume that holds no task, so it is not moved",
                hint=f"mount a named volume at {anonymous.container_path}, and copy the files "
                "with `dray volume cp`",
            )


def with_found_copy(snapshot: Snapshot, key: VolumeKey, node: NodeRecord) -> Snapshot:
    """Return a snapshot in which a node's copy counts as a stale one, unless a pin has it."""
    pin, name = snapshot.volume_pins.get(key), strip_slot_suffix(key.volume)
    on_node = (other for other in snapshot.volume_pins.values() if other.node_id == node.node_id)
    if pin is None or any(strip_slot_suffix(other.volume) == name for other in on_node):
        return snapshot
    pin = replace(pin, stale_copies=(*pin.stale_copies, VolumeCopy(node.node_id, node.name)))
    return replace(snapshot, volume_pins={**snapshot.volume_pins, key: pin})


def _refuse_if_owned(snapshot: Snapshot, key: VolumeKey, name: str) -> None:
    for pin in snapshot.volume_pins.values():
        is_other = pin.volume == key.volume and pin.project != key.project
        if is_other and not pin.is_external and pin.project in snapshot.projects:
            raise FailedPrecondition(
                f"{name} is external, and belongs to project {pin.project}",
                hint=f"name it {volume_display_name(snapshot, pin)}",
            )
