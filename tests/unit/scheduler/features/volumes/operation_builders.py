"""Builds volume operations and the cluster states in which they run."""

from __future__ import annotations

from dataclasses import replace

from dray.model import Availability, NodeCondition
from dray.scheduler.features.volumes.core import operations
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.support.builders import a_slot, a_snapshot, a_task
from tests.unit.scheduler.features.volumes.builders import (
    N1,
    NOW_S,
    cluster,
    protected,
    service,
    with_node,
    with_record,
    with_store,
)

DATA, WAL = VolumeKey("shop", "shop_data"), VolumeKey("shop", "shop_wal")
SHOP = cluster(service()).snapshot
PLAIN = VolumePin("shop", "shop_data", N1, 5.0, is_made=True)
POOLED = SHOP.volume_pins[DATA]


def at(kind, step=None, **fields):
    """Return an operation at a step, by default its first."""
    step = operations.STEPS[kind][0] if step is None else step
    return replace(operations.enter_step(VolumeOperation("old", kind), step), **fields)


def store(*pins):
    """Return the store with only these pins."""
    return replace(SHOP, volume_pins={VolumeKey(pin.project, pin.volume): pin for pin in pins})


def running(operation, pin=POOLED):
    """Return a pin with an operation."""
    return operations.with_operation(pin, operation)


DB = a_task(1, a_slot(1, "db"))


def with_tasks(view, tasks):
    """Assign tasks, by number of the node."""
    return with_store(view, assignments=a_snapshot(tasks=tasks).assignments)


def with_pin(view, **changes):
    """Change the pin of shop/data."""
    pins = view.snapshot.volume_pins
    return with_store(view, volume_pins={**pins, DATA: replace(pins[DATA], **changes)})


def silence(view, node=N1, condition=NodeCondition.AGENT_DOWN):
    """Let a node be neither connected nor lost."""
    return with_node(view, node, condition=condition, condition_since_unix_s=NOW_S)


GONE = with_node(protected(), N1, volumes=frozenset())


def pause(view, node):
    """Let a node take no new tasks."""
    return with_record(view, node, availability=Availability.PAUSE)


SINGLE = with_store(protected(), volume_pins={DATA: PLAIN})
