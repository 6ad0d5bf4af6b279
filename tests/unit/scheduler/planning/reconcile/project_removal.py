"""Plans the removal of a project."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ProjectSpec, VolumeSpec
from dray.scheduler.planning.reconcile import ObservedState, Plan, reconcile
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from tests.support.builders import CountingIds, a_node, a_snapshot, node_id

NOW_S = 1_000.0
OWN = VolumeSpec("data", "shop_data")
FOREIGN = VolumeSpec("ext", "ext", external=True)
SHARED = VolumeSpec("both", "both")
PIN = VolumePin("shop", "shop_data", node_id(1), 5.0, is_made=True)


def removing(*, with_volumes: bool = True, pins: tuple[VolumePin, ...] = (PIN,)) -> Snapshot:
    """Return two nodes and project shop, of which nothing runs any more; blog stays."""
    shop = ProjectSpec("shop", volumes=(OWN, FOREIGN, SHARED))
    blog = ProjectSpec("blog", volumes=(SHARED,))
    return replace(
        a_snapshot(nodes=[a_node(1), a_node(2)]),
        projects={
            "shop": ProjectRecord(shop, is_removing=True, remove_volumes=with_volumes),
            "blog": ProjectRecord(blog),
        },
        volume_pins={VolumeKey(pin.project, pin.volume): pin for pin in pins},
    )


def plan_of(snapshot: Snapshot, observed: ObservedState) -> Plan:
    """Return the plan."""
    return reconcile(snapshot, observed, NOW_S, CountingIds())
