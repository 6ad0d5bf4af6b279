"""Plans deployments in which one service takes over another's volume."""

from __future__ import annotations

from dataclasses import replace

from dray.model import NodeCondition, UpdateOrder
from dray.scheduler.commands.core import projects
from dray.scheduler.planning.reconcile import (
    CreateTask,
    MoveTask,
    NodeObservation,
    ObservedState,
    reconcile,
)
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.support.builders import CountingIds, a_node, a_slot, a_snapshot, a_task, an_info, node_id
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.cluster import call_as

DATA = 'image: app, volumes: ["data:/data"]'
POSTGRES = 'image: postgres, volumes: ["data:/var/lib/postgresql/data"]'
START_FIRST = "deploy: {update_config: {order: start-first}}"
PIN = VolumePin("shop", "pg", node_id(2), is_made=True)


def deploy(*releases, volume="{name: pg}", project="shop", snapshot=None):
    """Return the store after applying each mapping of services with `--remove-orphans`."""
    snapshot = snapshot or a_snapshot(nodes=[a_node(1), a_node(2)])
    for services in releases:
        lines = "".join(f"  {name}: {{{text}}}\n" for name, text in services.items())
        spec = load_project(f"services:\n{lines}volumes: {{data: {volume}}}")
        request = projects.ApplyRequest(replace(spec, name=project), remove_absent_services=True)
        snapshot = projects.apply_project(snapshot, request, call_as("")).snapshot_after
    return snapshot


def plan(snapshot, *tasks, pin=PIN, condition=NodeCondition.READY):
    """Return the plan while these tasks are assigned to n2, which has the volume."""
    snapshot = replace(
        snapshot,
        assignments=a_snapshot((), {2: tasks}).assignments,
        volume_pins={VolumeKey(pin.project, pin.volume): pin} if pin else {},
    )
    nodes = {
        node_id(1): NodeObservation(NodeCondition.READY, 0.0, an_info(1)),
        node_id(2): NodeObservation(condition, 0.0, an_info(2)),
    }
    return reconcile(snapshot, ObservedState(nodes), 1_000.0, CountingIds())


def list_started(planned):
    """Return the services that get a new task at once."""
    return [
        action.slot.service
        for action in planned.actions
        if isinstance(action, CreateTask)
        or (isinstance(action, MoveTask) and action.order is UpdateOrder.START_FIRST)
    ]


def task_of(service, number=1, **options):
    """Return the task in a service's first slot."""
    return a_task(number, a_slot(1, service), **options)
