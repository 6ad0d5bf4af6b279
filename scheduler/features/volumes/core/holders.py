"""Chooses the nodes that hold a group's replicas.

A holder that is no longer suitable stays until enough others have a replica: an old or badly placed
copy is better than none.

The volumes of a project that share a node also share their holders, so that a drain or a failover
keeps the project together. They leave a holder together when it fails one of them, and prefer one
that suits them all. Where they still differ, the first volume by name decides.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from dray.model import NodeCondition, ServiceKey
from dray.names import NodeId
from dray.scheduler.features.volumes.core.health import GroupHealth
from dray.scheduler.planning.placement.eligibility import may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import stale_copy_on
from dray.scheduler.planning.reconcile.data.member_sets import (
    find_set,
    list_peer_nodes,
    list_project_records,
)
from dray.scheduler.planning.reconcile.data.project_groups import list_service_pins
from dray.scheduler.planning.replication.groups import VolumeGroup, list_companions
from dray.scheduler.planning.replication.nodes import ReplicationView, is_essential_manager
from dray.scheduler.store.core.records import VolumePin

REBUILD_DELAY_S: Final = 300.0  # a reboot takes less, and a rebuild sends everything
REFUSALS_UNTIL_REPLACED: Final = 4


def list_siblings(
    view: ReplicationView, group: VolumeGroup, groups: Iterable[VolumeGroup]
) -> list[VolumeGroup]:
    """Return the other groups with which a group shares its holders."""
    place = (group.key.project, group.node_id)
    others = [g for g in groups if (g.key.project, g.node_id) == place and g.key != group.key]
    names = {pin.volume for pin in _list_sibling_pins(view, group)} if others else set()
    return [other for other in others if other.key.volume in names]


def list_failing_holders(healths: Iterable[GroupHealth]) -> set[NodeId]:
    """Return the nodes that have repeatedly refused a snapshot of any of some groups."""
    return {
        node_id
        for health in healths
        for node_id, holder in health.holders.items()
        if holder.holder_failures >= REFUSALS_UNTIL_REPLACED
    }


def choose_holders(
    view: ReplicationView,
    group: VolumeGroup,
    *,
    synced: Collection[NodeId],
    failing: Collection[NodeId],
    load_by_node: Mapping[NodeId, int],
    obstructed: Collection[NodeId] = (),
    siblings: Collection[tuple[VolumeGroup, Collection[NodeId]]] = (),
) -> tuple[NodeId, ...]:
    """Return the holders that a group should have next.

    Args:
        synced: The holders whose last round succeeded.
        failing: The nodes that repeatedly could not store a snapshot, also of a sibling.
        load_by_node: The number of replicas on each node.
        obstructed: The nodes that have reported why the services could not start there.
        siblings: Those of `list_siblings`, each with its own `obstructed`.
    """
    wanted_count = group.copies - 1
    holders = [node for node in group.holders if node in view.snapshot.nodes]
    usable = [node for node in holders if node not in failing and _may_stay(view, group, node)]

    def rank_fit(node: NodeId) -> int:
        """Return 0 if the project could run there. The group's own services count most."""
        others = (_rank_fit(view, other, node, nodes) for other, nodes in siblings)
        return 3 * _rank_fit(view, group, node, obstructed) + max(others, default=0)

    shared = _find_project_holders(view, group)
    usable.sort(key=lambda node: (rank_fit(node), node not in shared, node not in synced))
    chosen: list[NodeId] = []
    for _ in range(wanted_count):
        options = usable[:1]
        is_unfit = not usable or rank_fit(usable[0])
        is_apart = shared.isdisjoint(options) and shared.difference(holders, failing)
        if (is_unfit or is_apart) and len(holders) < 2 * wanted_count + 2:
            options += _list_candidates(view, group, (*holders, *failing), chosen, load_by_node)
            options.sort(key=lambda node: node not in shared)
        if not options:
            break
        best = next((node for node in options if not rank_fit(node)), None)
        chosen.append(best or min(options, key=rank_fit))
        if chosen[-1] in usable:
            usable.remove(chosen[-1])
        else:
            holders.append(chosen[-1])
    is_complete = len(chosen) == wanted_count and all(
        node in synced and node in group.holders for node in chosen
    )
    return tuple(node for node in holders if node in chosen or not is_complete)


def _rank_fit(
    view: ReplicationView, group: VolumeGroup, node_id: NodeId, obstructed: Collection[NodeId]
) -> int:
    """Return 0 if all services could run on a node, 1 if all but sidecars, and otherwise 2."""
    if node_id in obstructed or view.explain_misfit(group, node_id, with_sidecars=False):
        return 2
    return int(bool(view.explain_misfit(group, node_id)))


def _find_project_holders(view: ReplicationView, group: VolumeGroup) -> set[NodeId]:
    """Return the holders of the project's volume that a group follows; empty: it follows none."""
    for pin in _list_sibling_pins(view, group):
        may_lead = not group.holders or pin.volume < group.key.volume
        holders = pin.replication.holders if pin.replication else ()
        if may_lead and holders and pin.node_id == group.node_id:
            return set(holders)
    return set()


def _list_sibling_pins(view: ReplicationView, group: VolumeGroup) -> list[VolumePin]:
    """Return the project's other data by name. That of a set's members is kept apart instead."""
    snapshot, project = view.snapshot, group.key.project
    keys = [ServiceKey(project, r.spec.name) for r in list_project_records(snapshot, project)]
    members = {key for key in keys if (found := find_set(snapshot, key)) and not found.is_presumed}
    if not members.isdisjoint(group.services):
        return []
    others = (key for key in keys if key not in members and key not in group.services)
    pins = (pin for key in others for pin in list_service_pins(snapshot, key))
    return sorted(pins, key=lambda pin: pin.volume)


def _list_candidates(
    view: ReplicationView,
    group: VolumeGroup,
    excluded: Collection[NodeId],
    chosen: Collection[NodeId],
    load_by_node: Mapping[NodeId, int],
) -> list[NodeId]:
    """Return the nodes that could become a holder beside the chosen ones, best first."""
    zones = {view.zone_of(node) for node in (group.node_id, *chosen)}
    peers = {node for key in group.services for node in list_peer_nodes(view.snapshot, key)}
    candidates = [
        node
        for node in view.snapshot.nodes
        if node != group.node_id and node not in excluded
        if not (view.explain_unavailable(node) or view.explain_ineligible(group, node))
    ]
    full = view.find_full_nodes(group) if len(candidates) > 1 else set()
    companions = list_companions(view.snapshot, group).values()
    return sorted(
        candidates,
        key=lambda node: (
            node in peers,
            view.zone_of(node) in zones,
            node in full,
            sum(not may_be_eligible(spec, view.snapshot.nodes[node]) for spec in companions),
            is_essential_manager(view.snapshot, node),  # nothing could fail over from there
            load_by_node.get(node, 0),
            view.name_of(node),
        ),
    )


def _may_stay(view: ReplicationView, group: VolumeGroup, node_id: NodeId) -> bool:
    # After an interrupted move, the services cannot start again until they leave the drained node.
    has_no_daemon = view.condition_of(node_id) is NodeCondition.AGENT_DOWN
    is_absent = view.is_lost(node_id) or view.is_shutting_down(node_id) or has_no_daemon
    if is_absent and view.is_drained(group.node_id):
        return False
    # The node that a group has failed over from has no replica that is worth waiting for.
    is_replaced = any(stale_copy_on(view.snapshot, v.pin, node_id) for v in group.volumes)
    delay_s = 0.0 if is_replaced else REBUILD_DELAY_S
    is_away = view.is_lost(node_id) and view.seconds_in_condition(node_id) >= delay_s
    return not (is_away or view.is_drained(node_id) or view.explain_ineligible(group, node_id))
