"""Decides whether a plugin's volume pins its services: it does, unless its scope is global.

Docker tells a driver's scope only for a volume that exists. So the first task goes alone, and the
pin is stored once its node has reported the volume. A deployment's search pins those that exist.
"""

from __future__ import annotations

from typing import Final

from dray.data.kinds import DataKind, classify_volume
from dray.model import GLOBAL_KINDS, MountKind, ServiceKey, ServiceSpec
from dray.names import NodeId
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.templates.swarm import has_placeholders

_REPORT_DELAY_S: Final = 5.0  # after a task's start; nodes report only the volumes that dray made


def is_pinning(
    context: PlanningContext, service: ServiceKey, source: str, name: str, slot: int
) -> bool:
    """Return whether a plugin's volume has a pin, or is to get one.

    One that is in use on several nodes gets none, since that would move running tasks.

    Args:
        source: Its key in the project.
        name: Docker's name of it.
        slot: The only slot that has it; 0: all have.
    """
    if VolumeKey(service.project, name) in context.snapshot.volume_pins:
        return True

    def list_nodes(key: ServiceKey) -> set[NodeId]:
        slots = context.assigned_tasks.get(key, {})
        return {item.node_id for n, items in slots.items() if slot in (0, n) for item in items}

    nodes = list_nodes(service)
    node = context.node_observation(min(nodes)) if len(nodes) == 1 else None
    if node is None or name not in node.local_plugin_volumes:
        return False
    return all(
        list_nodes(key) <= nodes
        for key, record in context.snapshot.services.items()
        if key.project == service.project and record.spec.mode.kind not in GLOBAL_KINDS
        if any(mount.source == source for mount in record.spec.task.container.mounts)
    )


def awaits_scope(context: PlanningContext, service: ServiceKey, spec: ServiceSpec) -> bool:
    """Return whether further replicas wait to learn if they must join the first one."""
    project = context.snapshot.projects.get(service.project)
    slots = context.assigned_tasks.get(service, {})
    if project is None or spec.mode.replicas <= 1 or any(number != 1 for number in slots):
        return False
    keys = {m.source for m in spec.task.container.mounts if m.kind is MountKind.VOLUME}
    names = {
        volume.name
        for volume in project.spec.volumes
        if volume.key in keys and classify_volume(volume) is DataKind.PLUGIN_VOLUME
        if not has_placeholders(volume.name)
    }
    for item in slots.get(1, ()) if names else ():
        node, attempt = context.node_observation(item.node_id), context.latest_attempt(item)
        if node is not None and names <= set(node.volumes):
            return False
        if attempt is not None and attempt.started_unix_s:
            return not context.has_passed_else_wake_at(attempt.started_unix_s + _REPORT_DELAY_S)
    return bool(names)
