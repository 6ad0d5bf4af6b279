"""Tells users which sets were recognized, and which members share a node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from dray.model import ServiceKey
from dray.names import IdFactory
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, find_set, list_sets
from dray.scheduler.planning.reconcile.data.volumes import (
    is_on_network_file_system,
    task_volume_keys,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.planning.reconcile.members import describe_shared_nodes
from dray.scheduler.planning.round.set_peers import SPREAD_MEMBERS_MAX
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.snapshot import Snapshot


def list_set_notes(
    before: Snapshot, state: ClusterState, project: str, ids: IdFactory
) -> Iterator[str]:
    """Yield what an apply reports: the sets that it forms or changes, and their shared nodes."""
    sets = list_sets(state.snapshot, project)
    known = {item.services for item in list_sets(before, project)} if sets else set()
    for member_set in sets:
        context = _build_context(state, ids)
        if member_set.services not in known:
            yield f"note: {_describe_set(context, member_set)}"
        yield from describe_shared_nodes(context, member_set)


def list_set_problems(state: ClusterState, key: ServiceKey, ids: IdFactory) -> list[str]:
    """Return the nodes that members of a service's set share needlessly."""
    member_set = find_set(state.snapshot, key)
    return list(describe_shared_nodes(_build_context(state, ids), member_set)) if member_set else []


def _build_context(state: ClusterState, ids: IdFactory) -> PlanningContext:
    observed = state.leader_state.observed if state.leader_state else ObservedState()
    return PlanningContext(state.snapshot, observed, state.now_unix_s, ids, state.task_index)


def _describe_set(context: PlanningContext, member_set: MemberSet) -> str:
    if member_set.is_presumed:
        return (
            f"{member_set.format_members(member_set.members)} run the same program, and may share "
            "a node. If they replicate each other, add `x-dray: {set: true}` to keep them apart"
        )
    specs = {key: context.snapshot.services[key].spec for key in member_set.services}
    users = Counter(
        volume
        for m in member_set.members[:SPREAD_MEMBERS_MAX]
        for volume in task_volume_keys(context, m.service_key, specs[m.service_key], m.slot)
        if not is_on_network_file_system(context, volume)
    )
    text = f"{member_set.format_members(member_set.members)} form the set {member_set.name}: "
    if shared := [key.volume for key, count in users.items() if count > 1]:
        text += (
            f"they stop one at a time, but {shared[0]}, which they share, keeps them on one node"
        )
    elif len(member_set.members) > SPREAD_MEMBERS_MAX:
        text += f"they stop one at a time, but more than {SPREAD_MEMBERS_MAX} are not kept apart"
    else:
        text += "they start on separate nodes if possible, and stop one at a time"
    if all(spec.dray.member_set for spec in specs.values()):
        return text
    return f"{text}. If they are independent, add `x-dray: {{set: false}}`"
