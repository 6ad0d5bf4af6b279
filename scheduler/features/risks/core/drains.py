"""Decides whether drained nodes may be switched off.

Drains take turns in the order of their commits. A node that was drained earlier may go down at any
moment until it is activated, so it counts as down. A branch's preview never holds a node up.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from copy import copy
from dataclasses import replace
from typing import Final

from dray.cluster.crash_loops import required_stable_uptime_s
from dray.model import GLOBAL_KINDS, JOB_KINDS, AttemptState, Health, NodeUsage, ServiceKey, SlotKey
from dray.names import NodeId
from dray.scheduler.features.risks.core.effects import DATA_LOSS, NAMES_SHOWN_MAX, OUTAGE, UNKNOWN
from dray.scheduler.features.risks.core.facts import Managers
from dray.scheduler.features.risks.core.losses import Baseline, plan_loss
from dray.scheduler.features.risks.core.prediction import predict_risks
from dray.scheduler.features.risks.core.rehearsal import Steps
from dray.scheduler.planning.reconcile import service_display_name
from dray.scheduler.planning.reconcile.data.anonymous_pins import find_unpinned_files
from dray.scheduler.planning.reconcile.data.layer_databases import list_layer_databases
from dray.scheduler.planning.reconcile.data.member_sets import find_set
from dray.scheduler.planning.reconcile.inputs.task_index import AssignedTask
from dray.scheduler.planning.reconcile.members import list_down_members
from dray.scheduler.planning.replication.drains import list_movable_volumes
from dray.scheduler.planning.replication.trial_placement import list_sidecars, list_slots
from dray.scheduler.planning.round.withdrawals import describe_withdrawal
from dray.scheduler.store.core.keys import drain_key, format_drained_slot
from dray.views import CheckDrainResponse
from dray.views.text import join_truncated

_LISTED_MAX: Final = 100
_PROVEN_UPTIME_S: Final = 5.0  # without a health check, a crash loop runs at times too


def check_drain(
    base: Baseline, arrivals: Mapping[tuple[NodeId, str], str] | None = None
) -> Steps[CheckDrainResponse]:
    """Return whether the baseline's only domain may go down, or else what to wait for.

    Args:
        arrivals: As `LeaderState.image_arrivals`.
    """
    ((name, nodes),) = base.domains.items()
    risks = yield from predict_risks(base)
    risks = [risk for risk in risks if not base.snapshot.is_preview(risk.project)]
    loss = yield from plan_loss(base, name, nodes)
    movable = loss.restarted
    if loss.no_leader or loss.without_image:  # until the shutdown, both are there
        led = copy(base)
        led.facts = replace(base.facts, managers=Managers(), images={})
        movable = (yield from plan_loss(led, name, nodes)).restarted
    earlier = _find_earlier_drains(base, nodes)
    waits = [
        *_list_withdrawals(base, nodes),
        *_list_unfinished_moves(base, nodes, movable),
        *_list_unproven_moves(base, nodes),
        *_list_absent_managers(base, nodes, earlier),
        *_list_absent_peers(base, loss.stopped, nodes, earlier),
        *(risk.effect for risk in risks if risk.severity == UNKNOWN),
    ]
    if waits:
        waits[:0] = _list_awaited_images(base, nodes, arrivals or {})
    is_harmful = any(risk.severity in (OUTAGE, DATA_LOSS) for risk in risks)
    is_drained = all(map(base.context.is_drained, nodes))
    return CheckDrainResponse(
        is_safe=is_drained and not (waits or is_harmful),
        is_drained=is_drained,
        waits=tuple(dict.fromkeys(waits))[:_LISTED_MAX],
        risks=tuple(risks[:_LISTED_MAX]),
    )


def _find_earlier_drains(base: Baseline, nodes: Set[NodeId]) -> set[NodeId]:
    """Return the other drained nodes whose turn is first; one without a turn is before all."""
    turns = {
        node_id: base.snapshot.mod_revisions.get(drain_key(node_id), 0)
        for node_id in base.snapshot.nodes
        if base.context.is_drained(node_id)
    }
    own = [turns.get(node_id, 0) for node_id in nodes]
    return {node for node, turn in turns.items() if turn < max(own) or not all(own)} - nodes


def _list_awaited_images(
    base: Baseline, nodes: Set[NodeId], arrivals: Mapping[tuple[NodeId, str], str]
) -> Iterator[str]:
    """Yield the images on their way for these nodes' projects, without the changing sizes."""
    projects = {item.task.slot.project for node in nodes for item in base.tasks_by_node[node]}
    for (node_id, project), text in sorted(arrivals.items()):
        if project in projects and node_id not in nodes:
            yield f"{base.context.node_name(node_id)} {text.partition(' (')[0]}"


def _list_withdrawals(base: Baseline, nodes: Set[NodeId]) -> Iterator[str]:
    for node_id in sorted(nodes):
        wait = describe_withdrawal(base.snapshot, node_id)
        if wait and base.context.is_drained(node_id) and not base.context.is_down(node_id):
            yield f"visitors may still reach {base.context.node_name(node_id)}: {wait}"


def _list_unfinished_moves(
    base: Baseline, nodes: Set[NodeId], movable: Set[SlotKey]
) -> Iterator[str]:
    busy: set[str] = set()
    for node_id in filter(base.is_ready, nodes):
        assignment = base.snapshot.assignments.get(node_id)
        slots = [task.slot for task in (assignment.tasks if assignment else ()) if task.stop]
        node = base.context.node_observation(node_id)
        staying = {task.slot for task, _ in list_layer_databases(base.snapshot, node_id, node)}
        for slot in (item.task.slot for item in base.tasks_by_node[node_id]):
            kind = base.snapshot.services[slot.service_key].spec.mode.kind
            is_ending = kind in JOB_KINDS or kind in GLOBAL_KINDS
            is_moving = slot in movable and slot not in staying and not base.list_pins(slot)
            is_moving &= not find_unpinned_files(
                base.snapshot, base.context.node_observation(node_id), slot
            )
            if is_ending or is_moving or base.is_serving_without(slot, nodes):
                slots.append(slot)
        slots = [slot for slot in slots if not base.snapshot.is_preview(slot.project)]
        busy.update(service_display_name(slot.service_key) for slot in slots)
        busy.update(f"volume {name}" for name in list_movable_volumes(base.snapshot, node_id))
    if busy:
        yield f"{join_truncated(sorted(busy), NAMES_SHOWN_MAX)} must still move or finish"


def _list_unproven_moves(base: Baseline, nodes: Set[NodeId]) -> Iterator[str]:
    """Yield why the services that this drain has moved cannot be relied on yet."""
    context = base.context
    moved = dict(_list_moved_slots(base, nodes)) | dict(_list_promoted_slots(base, nodes))
    for slot, node_id in sorted(moved.items()):
        if base.snapshot.is_preview(slot.project):
            continue
        name, node_name = service_display_name(slot.service_key), context.node_name(node_id)
        held = context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ())
        items = [item for item in held if item.node_id not in nodes and not item.task.stop]
        node = context.node_observation(node_id)
        usage = (node.usage if node else None) or NodeUsage()
        killed = {kill.task_id for kill in usage.memory_kills}
        if usage.memory_fault or not all(kill.is_over_limit for kill in usage.memory_kills):
            yield f"{name} has moved to {node_name}, which is out of memory"
        elif any(item.task.task_id in killed for item in items):
            yield f"{name} has exceeded its memory limit on {node_name}"
        elif not any(_has_started_well(base, item) for item in items):
            attempts = filter(None, map(context.latest_attempt, items))
            if any(a.short_runs_s or a.state is AttemptState.FAILED for a in attempts):
                yield f"{name} has failed on {node_name} (`dray explain {name}`)"
            else:
                yield f"{name} does not serve on {node_name} yet"


def _list_moved_slots(base: Baseline, nodes: Set[NodeId]) -> Iterator[tuple[SlotKey, NodeId]]:
    """Yield the replicas that these nodes had when their drains began, with their new nodes."""
    snapshot = base.snapshot
    drained = {name for node_id in nodes for name in snapshot.drains.get(node_id, ())}
    services = {ServiceKey(*name.split("/")[:2]) for name in drained}
    for slot in list_slots(snapshot, services):
        if format_drained_slot(slot) in drained:
            for item in base.context.assigned_tasks.get(slot.service_key, {}).get(slot.slot, ()):
                if item.node_id not in nodes and not item.task.stop:
                    yield slot, item.node_id


def _list_promoted_slots(base: Baseline, nodes: Set[NodeId]) -> Iterator[tuple[SlotKey, NodeId]]:
    """Yield the slots whose data this drain has moved, with its node; they may have no task."""
    snapshot = base.snapshot
    drains = {snapshot.mod_revisions.get(drain_key(node_id)) for node_id in nodes}
    for group in base.volume_groups:
        promotions, services = group.volumes[0].state.promotions, group.running_services
        if group.node_id not in nodes and any(item.drain_revision in drains for item in promotions):
            for slot in list_slots(snapshot, (*services, *list_sidecars(snapshot, services))):
                yield slot, group.node_id


def _has_started_well(base: Baseline, item: AssignedTask) -> bool:
    """Return whether a task has completed, or serves and has outlasted its earlier crashes."""
    context = base.context
    if (attempt := context.latest_attempt(item)) is None:
        return False
    is_done = attempt.state is AttemptState.COMPLETED and context.has_reported_final_exit(item)
    uptime_s = context.now_unix_s - attempt.started_unix_s
    needed_s = max(
        0.0 if attempt.health is Health.HEALTHY else _PROVEN_UPTIME_S,
        required_stable_uptime_s(attempt.short_runs_s),
    )
    return is_done or attempt.is_asleep or (uptime_s >= needed_s and context.is_task_serving(item))


def _describe_turn(base: Baseline, earlier: Set[NodeId]) -> str:
    name = min(map(base.context.node_name, earlier))
    return f"{name} was drained first, and counts as down until `dray node activate {name}`"


def _list_absent_managers(
    base: Baseline, nodes: Set[NodeId], earlier: Set[NodeId]
) -> Iterator[str]:
    managers = base.facts.managers
    hosts = set(filter(None, (*managers.etcd, *managers.schedulers)))
    if hosts.isdisjoint(nodes) or not managers.explain_no_leader(nodes | earlier):
        return
    if hosts & earlier:
        yield f"the manager {_describe_turn(base, hosts & earlier)}"
    elif len(managers.etcd) < managers.etcd_size:
        yield "another manager is down"


def _list_absent_peers(
    base: Baseline, staying: Set[SlotKey], nodes: Set[NodeId], earlier: Set[NodeId]
) -> Iterator[str]:
    """Yield the members and replicas elsewhere that the tasks which stay must wait for."""
    away = nodes | earlier
    for key in sorted({slot.service_key for slot in staying}):
        if base.snapshot.is_preview(key.project):
            continue
        member_set = find_set(base.snapshot, key)
        keys = member_set.services if member_set else (key,)
        peers = [item for k in keys for item in base.list_tasks(k) if item.node_id not in nodes]
        drained = earlier & {item.node_id for item in peers}
        if member_set is not None:
            subject = f"{key.project}: set {member_set.name}"
            down = [m for m in list_down_members(base.context, member_set) if m not in staying]
            if down:
                yield f"{subject} waits for {member_set.format_members(down)}"
            elif drained:
                yield f"{subject}: {_describe_turn(base, drained)}"
        elif peers and not any(base.is_serving_without(item.task.slot, away) for item in peers):
            reason = _describe_turn(base, drained) if drained else "no other replica is ready"
            yield f"{service_display_name(key)}: {reason}"
