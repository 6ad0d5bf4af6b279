"""Builds services that write to volumes, and pins their volumes to nodes."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ConstraintOp, Mount, MountKind, Placement, PlacementConstraint
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import a_container, a_service, node_id
from tests.unit.scheduler.features.volumes.builders import with_store


def with_pins(view, *pins):
    """Replace all pins."""
    return with_store(view, volume_pins={VolumeKey(p.project, p.volume): p for p in pins})


def on(number, volume, project="shop", **fields):
    """Return the pin of a volume with data on a node."""
    return VolumePin(project, volume, node_id(number), **{"is_made": True, **fields})


def add_pins(view, *pins):
    """Add or replace pins."""
    return with_pins(view, *view.snapshot.volume_pins.values(), *pins)


PGDATA = "/var/lib/postgresql/data"


def mount(source, target=PGDATA):
    """Return the mount of a volume, or of a path."""
    return Mount(MountKind.BIND if source.startswith("/") else MountKind.VOLUME, source, target)


def db(name="db", source="data", zones="", image="postgres", **options):
    """Return a database server, with a constraint for each letter of `zones`."""
    rules = tuple(PlacementConstraint(f"node.labels.{z}", ConstraintOp.EQUAL, "1") for z in zones)
    container = replace(a_container(image), mounts=(mount(source),), placeholders=True)
    return a_service(name, container=container, **{"placement": Placement(rules), **options})
