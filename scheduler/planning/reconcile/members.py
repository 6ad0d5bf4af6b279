"""Reports the state of a set's members: which are down, which is primary, which share a node."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from dray.cluster.crash_loops import is_looping
from dray.model import Availability, Health, ServiceKey, SlotKey
from dray.names import NodeId
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import volume_display_name
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, list_member_pins
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.node_checks import RoleCheck, RoleNeed
from dray.scheduler.planning.rollout import ACTIVE_ROLLOUT_STATES, target_revision
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import VolumePin
from dray.views import RolloutState

_SEPARATIONS_MAX: Final = 10  # then one more for each node


def list_member_tasks(context: PlanningContext, member: SlotKey) -> list[AssignedTask]:
    """Return a member's tasks, including one that stops."""
    return context.assigned_tasks.get(member.service_key, {}).get(member.slot, [])


def list_down_members(context: PlanningContext, member_set: MemberSet) -> list[SlotKey]:
    """Return the members that a set cannot rely on now, including those of unknown state."""
    unproven = {key: _find_unproven_slots(context, key) for key in member_set.services}
    return [
        member
        for member in member_set.members
        if member.slot in unproven[member.service_key] or _is_down(context, member)
    ]


def _is_down(context: PlanningContext, member: SlotKey) -> bool:
    record = context.snapshot.services[member.service_key]
    if record.spec.is_stopped:  # the others do not miss one that has never run
        return bool(record.stopped_replicas or list_member_pins(context.snapshot, member))
    return not any(_is_reliable(context, item) for item in list_member_tasks(context, member))


def _is_reliable(context: PlanningContext, item: AssignedTask) -> bool:
    attempt, node = context.latest_attempt(item), context.node_observation(item.node_id)
    if item.task.stop or attempt is None or not context.is_task_serving(item):
        return False
    is_crashing = is_looping(context.with_dates(attempt), context.wall_unix_s)
    if (node and node.engine_unresponsive_since_unix_s) or is_crashing:
        return False
    spec = context.snapshot.services[item.task.slot.service_key].spec
    # Without a health check, only time shows that it has joined the others.
    wait_s = spec.update.monitor_s if attempt.health is Health.NONE else 0.0
    wait_s += spec.update.delay_s if spec.mode.replicas == 1 else 0.0  # else its rollout waits
    return has_elapsed(context, attempt.started_unix_s, wait_s)


def has_elapsed(context: PlanningContext, since_unix_s: PlannerTime, duration_s: float) -> bool:
    """Return whether a duration has passed; if not, plan again then."""
    return context.has_passed_else_wake_at(since_unix_s + duration_s)


def _find_unproven_slots(context: PlanningContext, key: ServiceKey) -> Collection[int]:
    """Return the slots that have failed an update, or have ended one that is still monitored."""
    record, rollout = context.snapshot.services[key], context.snapshot.rollouts.get(key)
    if rollout is None:
        return ()
    target, slots = target_revision(record, rollout), context.assigned_tasks.get(key, {})
    updated = {n for n, items in slots.items() if context.matches_revision(items[0], target)}
    if rollout.state is RolloutState.PAUSED:
        return updated.intersection(rollout.failed_slots)
    if rollout.state in ACTIVE_ROLLOUT_STATES and len(updated) == len(slots):
        return rollout.batches[-1].slots[-1:] if rollout.batches else updated
    return ()


def check_role(context: PlanningContext, item: AssignedTask) -> RoleCheck | None:
    """Request the result of a member's `primary` command; None: it is not known yet."""
    key, checks = item.task.slot.service_key, context.observed.node_checks
    record = context.snapshot.services[key]
    options = record.spec.dray.member_set
    if checks is None or not (
        options and options.primary_command and context.is_task_serving(item)
    ):
        return RoleCheck()
    need = RoleNeed(key, record.revision, item.node_id, item.task.task_id)
    context.node_needs.add(need)
    check = checks.get(need)
    return check if isinstance(check, RoleCheck) else None


@dataclass(frozen=True, slots=True)
class Separation:
    """How one of several members on a node gets another node.

    Attributes:
        members: All members on that node.
        command: The command line, or else what to change first.
    """

    node_id: NodeId
    members: tuple[SlotKey, ...]
    command: str


def locate_members(context: PlanningContext, member_set: MemberSet) -> dict[NodeId, list[SlotKey]]:
    """Return the members by the node of their task, or else of their data."""
    by_node = defaultdict(list)
    for member in member_set.members:
        places = list_member_tasks(context, member) or list_member_pins(context.snapshot, member)
        if places:
            by_node[places[0].node_id].append(member)
    return dict(by_node)


def suggest_separation(context: PlanningContext, member_set: MemberSet) -> list[Separation]:
    """Return the moves that spread a set evenly; none if no suitable node has fewer members."""
    snapshot, by_node = context.snapshot, locate_members(context, member_set)
    counts = Counter({node: len(members) for node, members in by_node.items()})
    if max(counts.values(), default=0) < 2:
        return []
    nodes = [
        node
        for node in snapshot.nodes.values()
        if node.availability is Availability.ACTIVE and not context.is_down(node.node_id)
    ]
    zones = Counter(
        snapshot.nodes[node].zone for node in counts.elements() if node in snapshot.nodes
    )
    pins = {member: list_member_pins(snapshot, member) for member in member_set.members}
    users = Counter(pin.volume for member_pins in pins.values() for pin in member_pins)
    separations = []
    for node_id, members in by_node.items():
        for member in reversed(members):
            spec = snapshot.services[member.service_key].spec
            emptier = [node for node in nodes if counts[node.node_id] < counts[node_id] - 1]
            emptier.sort(key=lambda node: (counts[node.node_id], zones[node.zone], node.name))
            if target := next((node for node in emptier if may_be_eligible(spec, node)), None):
                counts.update({target.node_id: 1, node_id: -1})
                zones[target.zone] += 1
                shared = [pin for pin in pins[member] if users[pin.volume] > 1]
                command = _describe_move(context, member, pins[member], shared, target.name)
                separations.append(Separation(node_id, tuple(members), command))
            if not emptier or len(separations) >= _SEPARATIONS_MAX:
                break
    return separations


def _describe_move(
    context: PlanningContext,
    member: SlotKey,
    pins: list[VolumePin],
    shared: list[VolumePin],
    target: str,
) -> str:
    service = f"{member.project}/{member.service}"
    if shared:
        return f"replace {shared[0].volume}, which they share, with configs or a volume each"
    if paths := [pin.volume for pin in pins if pin.volume.startswith("/")]:
        return f"replace the bind mount {paths[0]} with a volume, which can be moved"
    if not pins:
        return f"dray up --force-recreate {member.service}"
    moves = [
        shlex.join(("dray", "volume", "move", volume_display_name(context.snapshot, pin), target))
        for pin in pins
    ]
    if len(pins) == 1 or all(pin.replication and pin.replication.is_pooled for pin in pins):
        return moves[0]
    return " && ".join((f"dray stop {service}", *moves, f"dray start {service}"))


def describe_shared_nodes(context: PlanningContext, member_set: MemberSet) -> Iterator[str]:
    """Yield a sentence for each node that has more of a set's members than necessary."""
    commands = defaultdict(list)
    for separation in () if member_set.is_presumed else suggest_separation(context, member_set):
        commands[separation.node_id, separation.members].append(separation.command)
    for (node_id, members), steps in commands.items():
        yield (
            f"{member_set.format_members(members)} of set {member_set.name} are on the same node, "
            f"{context.node_name(node_id)}. To separate them: {'; '.join(dict.fromkeys(steps))}"
        )
