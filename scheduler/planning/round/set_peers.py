"""Tells placement which new tasks decide the node of a set's member."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import Final

from dray.model import ServiceKey
from dray.scheduler.planning.placement.columns.request import SetPeer, TaskGroup
from dray.scheduler.planning.reconcile.data.member_sets import MemberSet, find_set, list_member_pins
from dray.scheduler.store.core.snapshot import Snapshot

SPREAD_MEMBERS_MAX: Final = 200  # of one set: they are placed one by one, each against all others


def add_set_peers(snapshot: Snapshot, groups: list[TaskGroup]) -> list[TaskGroup]:
    """Return the groups with `peers`: those of members, and of tasks that share their volumes."""
    sets: dict[int, MemberSet] = {}
    companions: defaultdict[ServiceKey, set[ServiceKey]] = defaultdict(set)
    for index, group in enumerate(groups):
        sharing = group.colocation_group.tasks if group.colocation_group else ()
        for key in () if group.pinned_to else (group.service, *(task[0] for task in sharing)):
            member_set = find_set(snapshot, key)
            if (
                member_set
                and not member_set.is_presumed
                and len(member_set.members) <= SPREAD_MEMBERS_MAX
            ):
                sets[index] = member_set
                companions[key] |= {group.service} - {key}
                break
    peers = {item: _list_peers(snapshot, item, companions) for item in set(sets.values())}
    return [
        replace(group, peers=peers[sets[index]]) if index in sets else group
        for index, group in enumerate(groups)
    ]


def _list_peers(
    snapshot: Snapshot, member_set: MemberSet, companions: defaultdict[ServiceKey, set[ServiceKey]]
) -> tuple[SetPeer, ...]:
    nodes = defaultdict(list)
    for member in member_set.members:
        for pin in list_member_pins(snapshot, member)[:1]:
            nodes[member.service_key].append(pin.node_id)
    return tuple(
        SetPeer(key, tuple(nodes[key]), tuple(sorted(companions[key])))
        for key in member_set.services
    )
