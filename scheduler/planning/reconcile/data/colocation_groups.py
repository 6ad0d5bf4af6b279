"""Finds co-location groups: tasks that must share a node because they share local volumes.

If A mounts v1, B mounts v2 and C mounts both, C can only run where A and B are. So the first task
of each service names its group (`ColocationGroup`), and placement puts the group on one node that
fits all its tasks, or on the node that already has some of the data. Data that is already spread
over several nodes forms no group.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceRevision, ServiceSpec, VolumeLoss
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.request import ColocationGroup
from dray.scheduler.planning.reconcile.actions import Action, CreateTask, MoveTask
from dray.scheduler.planning.reconcile.data.volumes import (
    external_volume_pins,
    first_task_node,
    is_node_down_or_removed,
    is_on_network_file_system,
    local_volume_pins,
    nodes_with_network_data,
    nodes_without_copy,
    pinning_volume_keys,
    pins_to_restart_empty,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey


@dataclass(slots=True)
class _VolumeGroup:
    """Volumes that are connected by the services that mount them.

    Attributes:
        task_counts: Number of tasks of each service that mounts one.
        data_nodes: Nodes that have some of the data.
        allowed_nodes: Nodes that have their network data mounted, and no stale copy; None: any.
    """

    volumes: set[VolumeKey] = field(default_factory=set)
    task_counts: Counter[ServiceKey] = field(default_factory=Counter)
    data_nodes: set[NodeId] = field(default_factory=set)
    allowed_nodes: frozenset[NodeId] | None = None


class ColocationGroups:
    """The co-location groups of a plan, computed per project on first use."""

    def __init__(self, context: PlanningContext, services: Sequence[ServiceKey]) -> None:
        """Start with the plan's services, sorted; each project must be complete."""
        self._context = context
        self._services = services
        self._groups_by_project: dict[str, dict[VolumeKey, ColocationGroup]] = {}
        self._network_data_nodes_cache: dict[
            tuple[ServiceKey, ServiceRevision, int], frozenset[NodeId] | None
        ] = {}

    def annotate_new_tasks(self, actions: Iterable[Action]) -> Iterator[Action]:
        """Yield the actions, adding the co-location group and allowed nodes to new tasks."""
        for action in actions:
            if not isinstance(action, CreateTask | MoveTask):
                yield action
                continue
            among = self._nodes_with_network_data(action)
            if action.among is not None:
                among = action.among if among is None else among & action.among
            is_unpinned = bool(action.pins) and action.pinned_to is None
            group = self._group_of(action) if is_unpinned else None
            if among is None and group is None:
                yield action
            else:
                yield replace(action, household=group, among=among)

    def _nodes_with_network_data(self, action: CreateTask | MoveTask) -> frozenset[NodeId] | None:
        """Return the nodes that have mounted the network data of a task; None: it has none."""
        service = action.slot.service_key
        record = self._context.snapshot.service_revision(service, action.service_revision)
        if record is None or record.spec.mode.kind in GLOBAL_KINDS:
            return None
        has_slot_data = record.spec.task.container.placeholders
        kind = (service, action.service_revision, action.slot.slot if has_slot_data else 0)
        if kind not in self._network_data_nodes_cache:
            keys = pinning_volume_keys(self._context, service, record.spec)
            if has_slot_data:
                keys += pinning_volume_keys(self._context, service, record.spec, action.slot.slot)
            self._network_data_nodes_cache[kind] = nodes_with_network_data(self._context, keys)
        return self._network_data_nodes_cache[kind]

    def _group_of(self, action: CreateTask | MoveTask) -> ColocationGroup | None:
        project = action.slot.project
        if project not in self._groups_by_project:
            start = bisect_left(self._services, ServiceKey(project, ""))
            services = takewhile(lambda key: key.project == project, self._services[start:])
            self._groups_by_project[project] = _find_groups(self._context, services)
        known = self._groups_by_project[project]
        group = next((known[volume] for volume in action.pins if volume in known), None)
        if (
            group is None
            or group.data_node_id is None
            or not is_node_down_or_removed(self._context, group.data_node_id)
        ):
            return group
        spec = self._context.snapshot.services[action.slot.service_key].spec
        return None if spec.dray.volume_loss is VolumeLoss.ACCEPT else group


def _find_groups(
    context: PlanningContext, services: Iterable[ServiceKey]
) -> dict[VolumeKey, ColocationGroup]:
    """Return a project's co-location groups by volume; a single task forms none."""
    parts: dict[VolumeKey, _VolumeGroup] = {}
    specs = {key: context.snapshot.services[key].spec for key in services}
    for key, spec in specs.items():
        if spec.mode.kind not in GLOBAL_KINDS:  # each of their nodes has data of its own
            for mounted, count, items in _required_volumes(context, key, spec):
                volumes = [
                    volume for volume in mounted if not is_on_network_file_system(context, volume)
                ]
                if not volumes:
                    continue
                pins = [
                    *local_volume_pins(context, volumes),
                    *external_volume_pins(context, key, spec),
                ]
                released = pins_to_restart_empty(context, key, pins)
                homes = _nodes_holding_data(context, pins, released, items)
                if len(homes) <= 1:  # with data on several nodes it cannot run anyway
                    among = nodes_with_network_data(context, mounted)
                    if released:
                        empty = nodes_without_copy(context, released)
                        among = empty if among is None else among & empty
                    _merge_volume_groups(
                        parts,
                        volumes,
                        _VolumeGroup(set(volumes), Counter({key: count}), homes, among),
                    )
    groups: dict[VolumeKey, ColocationGroup] = {}
    for part in {id(part): part for part in parts.values()}.values():
        if len(part.data_nodes) > 1 or (not part.data_nodes and part.task_counts.total() < 2):
            continue
        first = min(part.volumes)
        tasks = tuple((key, specs[key], part.task_counts[key]) for key in sorted(+part.task_counts))
        home = next(iter(part.data_nodes), None)
        group = ColocationGroup(f"{first.project}/{first.volume}", tasks, home, part.allowed_nodes)
        groups.update(dict.fromkeys(part.volumes, group))
    return groups


def _required_volumes(
    context: PlanningContext, key: ServiceKey, spec: ServiceSpec
) -> Iterator[tuple[list[VolumeKey], int, list[AssignedTask]]]:
    """Yield the volumes that a service's tasks need on one node, their count, and the tasks.

    Slots that have only per-slot data need not share a node.
    """
    held = context.assigned_tasks.get(key, {})
    all_tasks = [item for items in held.values() for item in items]
    shared = pinning_volume_keys(context, key, spec)
    at_once = spec.mode.parallel_max or spec.mode.replicas
    if not spec.task.container.placeholders:
        yield shared, at_once, all_tasks
        return
    slots = range(1, spec.mode.replicas + 1)
    per_slot = {slot: pinning_volume_keys(context, key, spec, slot) for slot in slots}
    if shared:
        yield (
            [*shared, *(volume for keys in per_slot.values() for volume in keys)],
            at_once,
            all_tasks,
        )
        return
    for slot, volumes in per_slot.items():
        yield volumes, 1, held.get(slot, [])


def _nodes_holding_data(
    context: PlanningContext,
    pins: Sequence[VolumePin],
    released: Sequence[VolumePin],
    items: Iterable[AssignedTask],
) -> set[NodeId]:
    """Return the nodes with data of these tasks, or the one that gets it; not removed ones."""
    kept = (pin.node_id for pin in pins if pin not in released)
    nodes = {node_id for node_id in kept if context.is_registered(node_id)}
    first = None if pins else first_task_node(context, items)
    return nodes if first is None else {first}


def _merge_volume_groups(
    parts: dict[VolumeKey, _VolumeGroup], volumes: Sequence[VolumeKey], new: _VolumeGroup
) -> None:
    """Add tasks that mount these volumes, merging the groups that the volumes belong to."""
    touched = [*{id(part): part for volume in volumes if (part := parts.get(volume))}.values(), new]
    merged = max(touched, key=lambda part: len(part.volumes))
    for part in touched:
        if part is not merged:
            merged.volumes |= part.volumes
            merged.task_counts += part.task_counts
            merged.data_nodes |= part.data_nodes
            if part.allowed_nodes is not None:
                merged.allowed_nodes = (
                    part.allowed_nodes
                    if merged.allowed_nodes is None
                    else merged.allowed_nodes & part.allowed_nodes
                )
            parts.update(dict.fromkeys(part.volumes, merged))
    parts.update(dict.fromkeys(volumes, merged))
