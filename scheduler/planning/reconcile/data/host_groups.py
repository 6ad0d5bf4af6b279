"""Starts services that reach each other through their host on one node.

A new task joins the data or the running tasks of its group; without either, the group is placed as
a whole. Nothing is stored, and no running task is moved: a group that is apart gets a note.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache

from dray.cluster.host_ties import HostTie, find_host_ties
from dray.model import GLOBAL_KINDS, ServiceKey
from dray.names import NodeId
from dray.scheduler.planning import reasons
from dray.scheduler.planning.placement.columns.request import ColocationGroup
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.actions import (
    UPDATE_REASONS,
    Action,
    CreateTask,
    MoveTask,
    StatusNote,
)
from dray.scheduler.planning.reconcile.data.anonymous_pins import list_awaited_nodes
from dray.scheduler.planning.reconcile.data.layer_databases import find_reported_layer
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.data.volumes import (
    external_volume_pins,
    is_on_network_file_system,
    local_volume_pins,
    pinning_volume_keys,
    pins_to_restart_empty,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core.snapshot import IndexKey, Snapshot, VolumeKey


def get_host_ties(snapshot: Snapshot) -> Mapping[ServiceKey, list[HostTie]]:
    """Return the ties of each service that has some. The members of a set have none."""
    return _index_ties(IndexKey(snapshot, (snapshot.services,)))


@lru_cache(maxsize=3)
def _index_ties(identity: IndexKey) -> Mapping[ServiceKey, list[HostTie]]:
    snapshot = identity.snapshot
    by_service: dict[ServiceKey, list[HostTie]] = {}
    for tie in find_host_ties({key: record.spec for key, record in snapshot.services.items()}):
        keys = frozenset(key for key in tie.services if not find_set(snapshot, key))
        kept = replace(tie, services=keys)
        for key in keys if len(keys) > 1 else ():
            by_service.setdefault(key, []).append(kept)
    return by_service


class HostGroups:
    """The services that ties and shared volumes connect, computed on first use."""

    def __init__(self, context: PlanningContext) -> None:
        """Use the ties of all projects, also of those outside the plan."""
        self._context = context
        self._ties = get_host_ties(context.snapshot)
        self._projects = {key.project for key in self._ties}
        self._groups: dict[ServiceKey, set[ServiceKey]] | None = None

    def annotate_new_tasks(self, key: ServiceKey, actions: Iterable[Action]) -> Iterable[Action]:
        """Return a service's actions, with a co-location group for tasks that no data places."""
        if key.project not in self._projects:
            return actions
        return [
            self._annotate(action) if isinstance(action, CreateTask | MoveTask) else action
            for action in actions
        ]

    def list_notes(self, key: ServiceKey) -> Iterator[StatusNote]:
        """Yield a note if a service runs apart from one of its project that it depends on."""
        for tie in self._list_ties(key):
            here = self._list_task_nodes([key]) if key in tie.dependents else []
            for other in sorted(tie.services) if here else ():
                there = self._list_task_nodes([other]) if other.project == key.project else []
                if there and set(here).isdisjoint(there):
                    node = self._context.node_name(there[0])
                    reason = reasons.HostTieBroken(other.service, tie.medium, node)
                    yield StatusNote(f"{key.project}/{key.service}", reason)
                    return

    def _annotate(self, action: CreateTask | MoveTask) -> Action:
        key, snapshot = action.slot.service_key, self._context.snapshot
        volumes = action.household
        if action.pinned_to or (
            volumes and (volumes.data_node_id or volumes.allowed_nodes is not None)
        ):
            return action
        members = self._find_group(key)
        if not any(map(self._list_ties, members)):
            return action
        node_id = self._choose_node(action, members)
        if action.among is not None and node_id not in action.among:
            return action
        name = f"host of {min(members).project}/{min(members).service}"
        specs = {member: snapshot.services[member].spec for member in sorted(members)}
        tasks = tuple(
            (member, spec, spec.mode.parallel_max or spec.mode.replicas)
            for member, spec in specs.items()
            if spec.mode.replicas and (spec.dray.run is None or member == key)
        )
        nodes = [node_id] if node_id else snapshot.nodes.keys()
        if not any(self._suits_all(node, members) for node in nodes):
            return action  # their constraints keep them apart
        return replace(action, household=ColocationGroup(f"{name} {node_id}", tasks, node_id, None))

    def _choose_node(
        self, action: CreateTask | MoveTask, members: Collection[ServiceKey]
    ) -> NodeId | None:
        """Return the node that a new task joins; None: its group has none that takes tasks."""
        key = action.slot.service_key
        ties = self._list_ties(key)
        needed = {other for tie in ties if key in tie.dependents for other in tie.services}
        if len(data_nodes := self._list_data_nodes(needed, key)) == 1:
            return data_nodes[0]  # even while it is down: elsewhere the task would never work
        left = None
        if isinstance(action, MoveTask) and action.reason not in UPDATE_REASONS:
            left = action.old_node_id
        # The task that is replaced counts too, or two that restart at once would swap nodes.
        for keys in ({other for tie in ties for other in tie.services}, members):
            for node_id in (*self._list_data_nodes(keys, key), *self._list_task_nodes(keys)):
                is_open = node_id != left and self._context.is_schedulable(node_id)
                if is_open and self._suits_all(node_id, members):
                    return node_id
        return None

    def _suits_all(self, node_id: NodeId, keys: Iterable[ServiceKey]) -> bool:
        services, node = self._context.snapshot.services, self._context.snapshot.nodes[node_id]
        return all(may_be_eligible(services[key].spec, node) for key in keys)

    def _list_ties(self, key: ServiceKey) -> list[HostTie]:
        return [
            tie
            for tie in self._ties.get(key, ())
            if not is_on_network_file_system(self._context, VolumeKey(key.project, tie.medium))
        ]

    def _list_data_nodes(self, keys: Iterable[ServiceKey], moving: ServiceKey) -> list[NodeId]:
        context, nodes = self._context, set()
        for key in keys:
            spec = context.snapshot.services[key].spec
            pins = local_volume_pins(context, pinning_volume_keys(context, key, spec))
            pins += external_volume_pins(context, key, spec)
            released = pins_to_restart_empty(context, key, pins)
            nodes |= {pin.node_id for pin in pins if pin not in released}
            nodes |= {
                item.node_id
                for items in context.assigned_tasks.get(key, {}).values()
                for item in items
                if key != moving and not (item.task.stop or context.is_down(item.node_id))
                if find_reported_layer(context, item.node_id, item.task)
            }
            nodes |= set(list_awaited_nodes(context, key).values())
        return sorted(filter(context.is_registered, nodes))

    def _list_task_nodes(self, keys: Iterable[ServiceKey]) -> list[NodeId]:
        slots = (
            items for key in keys for items in self._context.assigned_tasks.get(key, {}).values()
        )
        return sorted({item.node_id for items in slots for item in items if not item.task.stop})

    def _find_group(self, key: ServiceKey) -> set[ServiceKey]:
        if self._groups is None:
            context = self._context
            users: defaultdict[HostTie | VolumeKey, set[ServiceKey]] = defaultdict(set)
            for other, record in context.snapshot.services.items():
                if other.project in self._projects and record.spec.mode.kind not in GLOBAL_KINDS:
                    for tie in self._list_ties(other):
                        users[tie].add(other)
                    for volume in pinning_volume_keys(context, other, record.spec):
                        if not is_on_network_file_system(context, volume):
                            users[volume].add(other)
            self._groups = {}
            for keys in users.values():
                merged = keys.union(*(self._groups.get(other, ()) for other in keys))
                self._groups |= dict.fromkeys(merged, merged)
        return self._groups.get(key, set())
