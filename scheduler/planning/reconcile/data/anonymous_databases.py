"""Keeps a task on its node while its database is in an anonymous volume.

Such a task does not leave a drained node. Unless peers would give it its data back, it is also
pinned, as by a named volume. The pin is stored, because a later leader cannot ask a node that is
gone. It ends with the volume, with the node's removal, and with `volume_loss: accept`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dray.model import ServiceKey, ServiceModeKind, ServiceSpec, SlotKey, VolumeLoss
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.actions import DeleteVerdict, StoreVerdict, VerdictChange
from dray.scheduler.planning.reconcile.data.member_sets import has_replicating_peers
from dray.scheduler.planning.reconcile.data.volumes import (
    external_volume_pins,
    local_volume_pins,
    task_volume_keys,
)
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import DatabasePin


def find_anonymous_database(snapshot: Snapshot, node: NodeObservation | None, slot: SlotKey) -> str:
    """Return the path of a database that a slot must not leave behind; empty: it has none."""
    record = snapshot.services.get(slot.service_key)
    if node is None or record is None:
        return ""
    paths = (path for owner, path in node.anonymous_databases if owner == slot)
    return min((path for path in paths if _needs_database(record.spec, path)), default="")


def list_database_pins(context: PlanningContext, key: ServiceKey) -> dict[int, DatabasePin]:
    """Return the slots that only an anonymous database ties to a node, with their pins."""
    pins = {}
    for slot in context.anonymous_database_slots.get(key, ()):
        pin = _decide_pin(context, slot)
        if pin is not None and not _has_pinned_volume(context, slot):
            pins[slot.slot] = pin
    return pins


def update_database_pins(context: PlanningContext, key: ServiceKey) -> Iterator[VerdictChange]:
    """Yield the changes of a service's stored pins."""
    for slot in context.anonymous_database_slots.get(key, ()):
        stored, pin = context.snapshot.database_pins.get(slot), _decide_pin(context, slot)
        if pin is not None and pin != stored:
            yield StoreVerdict(pin, "its node has a database")
        elif pin is None and stored is not None:
            yield DeleteVerdict(stored, "its database is gone or given up")


def list_database_waits(context: PlanningContext, key: ServiceKey) -> Iterator[reasons.Reason]:
    """Yield a reason for each replica that waits for a node that is down."""
    for number, pin in list_database_pins(context, key).items():
        is_wanted = number <= context.snapshot.services[key].spec.mode.replicas
        if is_wanted and context.is_down(pin.node_id):
            yield reasons.AnonymousDatabaseLost(pin.path, context.node_name(pin.node_id))


def _needs_database(spec: ServiceSpec, path: str) -> bool:
    if spec.mode.kind is not ServiceModeKind.REPLICATED:
        return False
    # An earlier revision may have left a volume at a path that has another mount now.
    is_replaced = any(m.source and m.target.rstrip("/") == path for m in spec.task.container.mounts)
    return not is_replaced and spec.dray.volume_loss is not VolumeLoss.ACCEPT


def _decide_pin(context: PlanningContext, slot: SlotKey) -> DatabasePin | None:
    """Return the pin that a slot should have now."""
    snapshot, pin = context.snapshot, _locate_database(context, slot)
    record = snapshot.services.get(slot.service_key)
    if pin is None or record is None or not context.is_registered(pin.node_id):
        return None
    # dray cannot move such a volume, so a constraint overrides the pin.
    is_allowed = may_be_eligible(record.spec, replace(snapshot.nodes[pin.node_id], taints=()))
    is_needed = is_allowed and _needs_database(record.spec, pin.path)
    return pin if is_needed and not has_replicating_peers(snapshot, slot.service_key) else None


def _locate_database(context: PlanningContext, slot: SlotKey) -> DatabasePin | None:
    """Return where the database is that a slot uses; one that it has left behind does not count."""
    items = context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())
    homes = {item.node_id for item in items if not item.task.stop}
    if len(homes) == 1:
        (home,) = homes
        if path := find_anonymous_database(context.snapshot, context.node_observation(home), slot):
            return DatabasePin(slot, home, path)
    stored = context.snapshot.database_pins.get(slot)
    if stored is None or homes - {stored.node_id}:
        return None
    node = context.node_observation(stored.node_id)
    is_known = node is not None and node.has_reported_all_volumes
    return None if node and is_known and (slot, stored.path) not in node.anonymous_data else stored


def _has_pinned_volume(context: PlanningContext, slot: SlotKey) -> bool:
    """Return whether other data decides on a slot's node, so that its recovery moves the slot."""
    key = slot.service_key
    spec = context.snapshot.services[key].spec
    own = local_volume_pins(context, task_volume_keys(context, key, spec, slot.slot))
    return bool(own or external_volume_pins(context, key, spec))
