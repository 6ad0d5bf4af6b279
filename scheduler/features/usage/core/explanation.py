"""Explains why a service's tasks are on their nodes, and how its resources suit its usage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.memory import MIB, format_memory
from dray.data.databases import is_store
from dray.model import (
    GLOBAL_KINDS,
    Availability,
    NodeRecord,
    ServiceKey,
    ServiceModeKind,
    ServiceSpec,
)
from dray.names import NodeId, slot_name
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.placement.needs import MARGIN, WARM_UP_S
from dray.scheduler.planning.placement.result import NODE_CHOICE_FIELD, NodeChoice
from dray.scheduler.planning.reconcile.data.project_groups import (
    ProjectGroup,
    get_project_group,
    list_service_pins,
)
from dray.scheduler.planning.reconcile.update_order import get_listening_ports
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.usage_records import UsageRecord
from dray.views import Task

EXPLAINED_TASKS_MAX: Final = 10
_FAR_FACTOR: Final = 2
_IDLE_LIMIT_FACTOR: Final = 10
_NEAR_LIMIT_SHARE: Final = 0.9
_MEMORY_GAP_MIN: Final = 64 * MIB
_CPU_GAP_MIN_MILLIS: Final = 500


def explain_nodes(snapshot: Snapshot, key: ServiceKey, tasks: Sequence[Task]) -> Iterator[str]:
    """Yield why tasks got their nodes, as far as the events of their creation are still kept."""
    spec = snapshot.services[key].spec
    if spec.mode.kind in GLOBAL_KINDS:
        return
    shown = [task for task in tasks if task.task_id and not task.is_stopping][:EXPLAINED_TASKS_MAX]
    prefix = f"{key.project}/{key.service}"
    choices = {
        fields.get("task_id"): NodeChoice.__members__.get(fields[NODE_CHOICE_FIELD].upper())
        for events in snapshot.events.values()
        for event in events
        if event.subject.startswith(prefix) and NODE_CHOICE_FIELD in (fields := dict(event.fields))
    }
    nodes = snapshot.nodes.values() if spec.placement.constraints else ()
    allowed = {node.node_id for node in nodes if may_be_eligible(spec, replace(node, taints=()))}
    for task in shown:
        if choice := choices.get(task.task_id):
            name = slot_name(key.service, task.slot.slot)
            reason = _describe_choice(choice, task.node_id, allowed, len(nodes))
            yield f"{name} was placed on {task.node_name or 'a removed node'}: {reason}"
    for task in shown[:1]:
        if apart := _explain_apart(snapshot, key, task.node_id, choices.get(task.task_id)):
            yield apart


def _explain_apart(
    snapshot: Snapshot, key: ServiceKey, node_id: NodeId | None, choice: NodeChoice | None
) -> str:
    """Return why a single replica is not on the main node of its project; empty if it is."""
    group, spec = get_project_group(snapshot, key.project), snapshot.services[key].spec
    is_single = spec.mode.kind is ServiceModeKind.REPLICATED and spec.mode.replicas == 1
    home = _find_main_node(snapshot, group) if group and is_single else None
    if group is None or home is None or home.node_id == node_id:
        return ""
    if key not in group.specs:
        reason = "its own placement settings, its devices or its set decide its node"
    elif home.availability is not Availability.ACTIVE:
        reason = "that node is drained or paused"
    elif not may_be_eligible(spec, home):
        reason = "its constraints or that node's taints exclude it"
    elif list_service_pins(snapshot, key):
        reason = "it stays with its own data; see `dray volume move`"
    elif is_store(spec.task.container, get_listening_ports(snapshot, key)):
        reason = "a move would empty this store, so rebalancing leaves it where it is"
    elif choice is NodeChoice.RELIEF:
        reason = "it was moved to free memory; see `dray cluster rebalance`"
    elif choice in (NodeChoice.PROJECT_PART, NodeChoice.NO_ROOM):
        reason = "that node had no room or was unavailable; see `dray cluster rebalance`"
    else:
        reason = "a running task stays where it was placed; see `dray cluster rebalance`"
    return f"{key.service} runs apart from its project on {home.name}: {reason}"


def _find_main_node(snapshot: Snapshot, group: ProjectGroup) -> NodeRecord | None:
    """Return the node with the most members of a group, preferably one with its data."""
    counts = Counter(
        node_id
        for node_id, assignment in snapshot.assignments.items()
        for task in assignment.tasks
        if task.slot.project == group.project and task.slot.service_key in group.specs
        if not task.stop
    )
    data_nodes = {pin.node_id for key in group.specs for pin in list_service_pins(snapshot, key)}
    main = max(sorted(data_nodes or counts), key=lambda node_id: counts[node_id], default=None)
    return snapshot.nodes.get(main) if main else None


def _describe_choice(
    choice: NodeChoice, node_id: NodeId | None, allowed: set[NodeId], node_count: int
) -> str:
    """Return a choice's phrase, with the constraints if they exclude some of the nodes."""
    if node_id not in allowed or len(allowed) == node_count or choice is NodeChoice.ONLY_NODE:
        return choice.value
    if len(allowed) == 1 and choice is not NodeChoice.NO_ROOM:
        return "its constraints allow no other node"
    return f"its constraints allow {len(allowed)} of {node_count} nodes; {choice.value}"


def advise_on_resources(spec: ServiceSpec, usage: UsageRecord | None) -> Iterator[str]:
    """Yield the reservations and limits that are far from the measured peaks, or too close."""
    if usage is None or not usage.days:
        return
    reserved, limits = spec.task.reservations, spec.task.container.limits
    peak = max(day.memory_bytes for day in usage.days)
    period = f"in {len(usage.days)} days" if len(usage.days) > 1 else "so far"
    used, limit = f"it has used up to {format_memory(peak)} {period}", limits.memory_bytes or 0
    if usage.days[0].was_killed:
        yield "the kernel has recently killed one of its processes for memory: see `dray events`"
    if 0 < _NEAR_LIMIT_SHARE * limit <= peak:
        yield f"its memory limit of {format_memory(limit)} is too low: {used}"
    if 0 < MARGIN * reserved.memory_bytes < peak:
        yield f"it reserves only {format_memory(reserved.memory_bytes)}, but {used}"
    if usage.measured_s < WARM_UP_S:
        return
    if reserved.memory_bytes > max(_FAR_FACTOR * peak, peak + _MEMORY_GAP_MIN):
        yield f"it reserves {format_memory(reserved.memory_bytes)}, far more than it needs: {used}"
    if limit > _IDLE_LIMIT_FACTOR * max(peak, _MEMORY_GAP_MIN):
        yield f"its memory limit of {format_memory(limit)} would stop a leak only late: {used}"
    cpu = max(day.cpu_millis for day in usage.days)
    used = f"it has used up to {cpu / 1000:.2f} {period}, averaged over five minutes"
    low, high = sorted((cpu, reserved.cpu_millis))
    if reserved.cpu_millis and high > max(_FAR_FACTOR * low, low + _CPU_GAP_MIN_MILLIS):
        yield f"it reserves {reserved.cpu_millis / 1000:g} CPUs, but {used}"
    if limits.cpu_millis and cpu >= _NEAR_LIMIT_SHARE * limits.cpu_millis:
        yield f"its limit of {limits.cpu_millis / 1000:g} CPUs slows it down: {used}"
