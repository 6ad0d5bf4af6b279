"""Finds the tasks that belong on one node, since their services hang together by local volumes.

If A mounts v1, B mounts v2 and C mounts both, C can only run where A and B are. So the first task
of each names its household: placement brings them to one node with room for all, or to the one that
has some of the data already. Data that is on several nodes already holds nobody together.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

from dray.model import GLOBAL_KINDS, ServiceKey, ServiceRevision, ServiceSpec, VolumeLoss
from dray.names import NodeId
from dray.scheduler.planning.placement.columns.request import Household
from dray.scheduler.planning.reconcile.actions import Action, CreateTask, MoveTask
from dray.scheduler.planning.reconcile.data.volumes import (
    empty_nodes,
    external_pins,
    first_home,
    is_lost,
    is_on_network,
    local_pins,
    nodes_with,
    released_pins,
    volume_keys,
)
from dray.scheduler.planning.reconcile.inputs.situation import Situation
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey

__all__ = ["Households"]


@dataclass(slots=True)
class _Part:
    """Volumes that hang together.

    Attributes:
        volumes: Their keys.
        tasks: Number of tasks of each service that mounts one.
        homes: Nodes that have some of the data.
        among: Nodes that have their network data mounted, and no stale copy; None: any.
    """

    volumes: set[VolumeKey] = field(default_factory=set)
    tasks: Counter[ServiceKey] = field(default_factory=Counter)
    homes: set[NodeId] = field(default_factory=set)
    among: frozenset[NodeId] | None = None


class Households:
    """The households of a plan; those of a project are found when one of its tasks needs them."""

    def __init__(self, situation: Situation, services: Sequence[ServiceKey]) -> None:
        """Begin with the services of the plan, sorted; projects are whole."""
        self._situation = situation
        self._services = services
        self._known: dict[str, dict[VolumeKey, Household]] = {}
        self._mounted: dict[tuple[ServiceKey, ServiceRevision, int], frozenset[NodeId] | None] = {}

    def named(self, actions: Iterable[Action]) -> Iterator[Action]:
        """Yield the actions; new tasks get their household and the nodes with their data."""
        for action in actions:
            if not isinstance(action, CreateTask | MoveTask):
                yield action
                continue
            among = self._among(action)
            if action.among is not None:
                among = action.among if among is None else among & action.among
            is_open = bool(action.pins) and action.pinned_to is None
            household = self._of(action) if is_open else None
            if among is None and household is None:
                yield action
            else:
                yield replace(action, household=household, among=among)

    def _among(self, action: CreateTask | MoveTask) -> frozenset[NodeId] | None:
        """Return the nodes that have mounted the network data of a task; None: it has none."""
        service = action.slot.service_key
        record = self._situation.snapshot.service_revision(service, action.service_revision)
        if record is None or record.spec.mode.kind in GLOBAL_KINDS:
            return None
        has_own = record.spec.task.container.placeholders
        kind = (service, action.service_revision, action.slot.slot if has_own else 0)
        if kind not in self._mounted:
            keys = volume_keys(self._situation, service, record.spec)
            if has_own:
                keys += volume_keys(self._situation, service, record.spec, action.slot.slot)
            self._mounted[kind] = nodes_with(self._situation, keys)
        return self._mounted[kind]

    def _of(self, action: CreateTask | MoveTask) -> Household | None:
        project = action.slot.project
        if project not in self._known:
            start = bisect_left(self._services, ServiceKey(project, ""))
            services = takewhile(lambda key: key.project == project, self._services[start:])
            self._known[project] = _households(self._situation, services)
        known = self._known[project]
        found = next((known[volume] for volume in action.pins if volume in known), None)
        if found is None or found.home is None or not is_lost(self._situation, found.home):
            return found
        spec = self._situation.snapshot.services[action.slot.service_key].spec
        return None if spec.dray.volume_loss is VolumeLoss.ACCEPT else found


def _households(situation: Situation, services: Iterable[ServiceKey]) -> dict[VolumeKey, Household]:
    """Return the households of a project by volume; a task that is alone has none."""
    parts: dict[VolumeKey, _Part] = {}
    specs = {key: situation.snapshot.services[key].spec for key in services}
    for key, spec in specs.items():
        if spec.mode.kind not in GLOBAL_KINDS:  # each of their nodes has data of its own
            for mounted, count, items in _mounted(situation, key, spec):
                volumes = [each for each in mounted if not is_on_network(situation, each)]
                if not volumes:
                    continue
                pins = [*local_pins(situation, volumes), *external_pins(situation, key, spec)]
                released = released_pins(situation, key, pins)
                homes = _homes(situation, pins, released, items)
                if len(homes) <= 1:  # on several it cannot run anyway
                    among = nodes_with(situation, mounted)
                    if released:
                        empty = empty_nodes(situation, released)
                        among = empty if among is None else among & empty
                    _join(parts, volumes, _Part(set(volumes), Counter({key: count}), homes, among))
    found: dict[VolumeKey, Household] = {}
    for part in {id(part): part for part in parts.values()}.values():
        if len(part.homes) > 1 or (not part.homes and part.tasks.total() < 2):
            continue
        first = min(part.volumes)
        tasks = tuple((key, specs[key], part.tasks[key]) for key in sorted(+part.tasks))
        home = next(iter(part.homes), None)
        household = Household(f"{first.project}/{first.volume}", tasks, home, part.among)
        found.update(dict.fromkeys(part.volumes, household))
    return found


def _mounted(
    situation: Situation, key: ServiceKey, spec: ServiceSpec
) -> Iterator[tuple[list[VolumeKey], int, list[AssignedTask]]]:
    """Yield the volumes that a service's tasks need on one node, with their number and the tasks.

    Slots with data of their own alone need not be together.
    """
    held = situation.held.get(key, {})
    every = [item for items in held.values() for item in items]
    shared = volume_keys(situation, key, spec)
    at_once = spec.mode.parallel_max or spec.mode.replicas
    if not spec.task.container.placeholders:
        yield shared, at_once, every
        return
    slots = range(1, spec.mode.replicas + 1)
    own = {slot: volume_keys(situation, key, spec, slot) for slot in slots}
    if shared:
        yield [*shared, *(volume for each in own.values() for volume in each)], at_once, every
        return
    for slot, volumes in own.items():
        yield volumes, 1, held.get(slot, [])


def _homes(
    situation: Situation,
    pins: Sequence[VolumePin],
    released: Sequence[VolumePin],
    items: Iterable[AssignedTask],
) -> set[NodeId]:
    """Return the nodes with data of these tasks, or the one that gets it; not removed ones."""
    kept = (pin.node_id for pin in pins if pin not in released)
    found = {node_id for node_id in kept if situation.is_registered(node_id)}
    first = None if pins else first_home(situation, items)
    return found if first is None else {first}


def _join(parts: dict[VolumeKey, _Part], volumes: Sequence[VolumeKey], new: _Part) -> None:
    """Add tasks that mount these volumes, which brings together what they are in."""
    touched = [*{id(part): part for each in volumes if (part := parts.get(each))}.values(), new]
    whole = max(touched, key=lambda part: len(part.volumes))
    for part in touched:
        if part is not whole:
            whole.volumes |= part.volumes
            whole.tasks += part.tasks
            whole.homes |= part.homes
            if part.among is not None:
                whole.among = part.among if whole.among is None else whole.among & part.among
            parts.update(dict.fromkeys(part.volumes, whole))
    parts.update(dict.fromkeys(volumes, whole))
