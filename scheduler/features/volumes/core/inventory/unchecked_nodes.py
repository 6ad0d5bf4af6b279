"""Holds back the first use of a volume or a path while a node that may have its data is silent."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dray.errors import Unavailable
from dray.model import Availability, VolumeLoss
from dray.names import NodeId
from dray.scheduler.features.volumes.core.inventory.search import DataUse
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import DataInventory

NAMES_MAX: Final = 1_000
# No retry changes this problem, so it only causes a warning.
TOO_MANY_NAMES: Final = f"more than {NAMES_MAX} names"


def find_reason_to_wait(
    snapshot: Snapshot,
    use: DataUse,
    nodes: Collection[NodeId],
    inventories: Mapping[NodeId, DataInventory],
) -> Unavailable | None:
    """Return a retryable error if data that was not found may be on one of the possible nodes."""
    spec = use.mount.record.spec
    # An external volume is never created, so `volume_loss` does not let its service start.
    may_start_empty = spec.dray.volume_loss is VolumeLoss.ACCEPT and not use.is_external
    if not use.is_first_use or may_start_empty:
        return None
    silent = [
        (inventory.node, inventory.problem)
        for node_id, inventory in inventories.items()
        if node_id in nodes and snapshot.nodes[node_id].availability is Availability.ACTIVE
        if inventory.problem and inventory.problem != TOO_MANY_NAMES
    ]
    if not silent:
        return None
    node, problem = min(silent)
    risk = f"would start empty if its data in {use.name} is on {node}"
    if use.is_external:
        risk = f"needs the external volume {use.name}, and that may be on {node}"
    return Unavailable(
        f"{spec.name} {risk}, which cannot be checked: {problem}",
        hint=f"try again when {node} responds. If it has no such data, run `dray node drain "
        f"{node}`, or set `deploy.placement.constraints: [node.hostname != {node}]`",
        context={"field": f"services.{spec.name}"},
    )


def find_unchecked_path(
    snapshot: Snapshot, pin: VolumePin, inventories: Mapping[NodeId, DataInventory]
) -> Unavailable | None:
    """Return a retryable error if Compose may still run on a path that has become a volume."""
    inventory = inventories.get(pin.node_id)
    if inventory is None or not pin.host_path or pin.is_removed:
        return None
    is_unknown = inventory.problem and inventory.problem != TOO_MANY_NAMES
    if not is_unknown or snapshot.nodes[pin.node_id].availability is not Availability.ACTIVE:
        return None
    return Unavailable(
        f"it is unknown whether Compose still uses {pin.host_path} on {inventory.node}: "
        f"{inventory.problem}",
        hint=f"try again; if it does not, deploy after `dray node pause {inventory.node}`",
    )
