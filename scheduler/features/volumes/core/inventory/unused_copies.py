"""Finds databases that a service may have been meant to use, on nodes that its apply missed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.names import NodeId
from dray.scheduler.features.volumes.core.inventory.search import is_database_mount
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import (
    pinned_node_name,
    stale_copy_on,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.users import DataMount, list_mounts
from dray.scheduler.planning.reconcile.data.volumes import must_spread_over_nodes
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.views import DataInventory, Problem

_COPIES_MAX: Final = 5  # of one pin


def list_database_pins(snapshot: Snapshot) -> list[VolumeKey]:
    """Return the pins whose names the other nodes are asked for."""
    return [key for key, pin in snapshot.volume_pins.items() if _find_server(snapshot, pin)]


def record_unused_copies(
    snapshot: Snapshot, keys: Collection[VolumeKey], node_id: NodeId, inventory: DataInventory
) -> Iterator[VolumePin]:
    """Yield the pins that a node's inventory of them changes."""
    found = {
        entry.name
        for entry in inventory.entries
        if entry.database
        and entry.project not in snapshot.projects
        and not any(writer.is_task for writer in entry.writers)
    }
    for pin in snapshot.volume_pins.values() if found else ():
        if pin.node_id == node_id or stale_copy_on(snapshot, pin, node_id):
            found.discard(pin.volume)
    for pin in filter(None, map(snapshot.volume_pins.get, keys)):
        nodes = snapshot.nodes.keys() & pin.unused_copy_node_ids
        if pin.volume in found:
            nodes.add(node_id)
        elif not inventory.problem:
            nodes.discard(node_id)
        if (node_ids := tuple(sorted(nodes))[:_COPIES_MAX]) != pin.unused_copy_node_ids:
            yield replace(pin, unused_copy_node_ids=node_ids)


def list_unused_copy_symptoms(snapshot: Snapshot) -> Iterator[Symptom]:
    """Yield the databases with a second copy, unless their constraints have chosen one."""
    for pin in snapshot.volume_pins.values():
        if not pin.unused_copy_node_ids or (mount := _find_server(snapshot, pin)) is None:
            continue
        nodes = filter(None, map(snapshot.nodes.get, pin.unused_copy_node_ids))
        if names := sorted(node.name for node in nodes if may_be_eligible(mount.record.spec, node)):
            service, label = mount.service.service, volume_display_name(snapshot, pin)
            message = (
                f"it uses {label} on {pinned_node_name(snapshot, pin)}, but there is another "
                f"database in {pin.volume} on {', '.join(names)}"
            )
            step = (
                f"to use that one, stop {service} and run dray volume failover {label} --from "
                f"{names[0]}; otherwise remove it, or exclude its node by a constraint"
            )
            subject = f"{pin.project}/{service}"
            problem = Problem(
                ProblemKind.DATABASE, subject, pin.project, service, "", message, step
            )
            yield Symptom("unused database", 0.0, problem)


def _find_server(snapshot: Snapshot, pin: VolumePin) -> DataMount | None:
    """Return the database mount of a pin; a tenant must not learn of other data."""
    if pin.export or pin.is_removed or pin.is_external:
        return None
    for mount in list_mounts(snapshot, VolumeKey(pin.project, pin.volume)):
        record = mount.record
        is_current = (
            record.project == pin.project and snapshot.services.get(mount.service) == record
        )
        is_exempt = record.confinement is not None or must_spread_over_nodes(record.spec)
        if is_current and not is_exempt and is_database_mount(mount):
            return mount
    return None
