"""Chooses the nodes that hold a group's replicas.

A holder that is no longer suitable stays until enough others have a replica: an old or badly placed
copy is better than none.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dray.names import NodeId
from dray.scheduler.planning.reconcile.data.copies import stale_copy_on
from dray.scheduler.planning.reconcile.data.member_sets import list_peer_nodes
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView

REBUILD_DELAY_S: Final = 300.0  # a reboot takes less, and a rebuild sends everything


def choose_holders(
    view: ReplicationView,
    group: VolumeGroup,
    *,
    synced: Collection[NodeId],
    failing: Collection[NodeId],
    load_by_node: Mapping[NodeId, int],
) -> tuple[NodeId, ...]:
    """Return the holders that a group should have next.

    Args:
        synced: The holders whose last round succeeded.
        failing: The nodes that repeatedly could not store a snapshot.
        load_by_node: The number of replicas on each node.
    """
    wanted_count = group.copies - 1
    holders = [node for node in group.holders if node in view.snapshot.nodes]
    good = [node for node in holders if node not in failing and _may_stay(view, group, node)]
    if len(done := [node for node in good if node in synced]) >= wanted_count:
        return tuple(done[:wanted_count])
    for _ in range(wanted_count - len(good)):
        taken = (group.node_id, *holders)
        candidates = [
            node
            for node in view.snapshot.nodes
            if node not in taken
            and node not in failing
            and not view.explain_unsuitable(group, node)
        ]
        if not candidates or len(holders) >= 2 * wanted_count + 2:
            break
        zones = {view.zone_of(node) for node in (group.node_id, *good)}
        peers = {node for key in group.services for node in list_peer_nodes(view.snapshot, key)}
        *_, best = min(
            (
                node in peers,
                view.zone_of(node) in zones,
                load_by_node.get(node, 0),
                view.name_of(node),
                node,
            )
            for node in candidates
        )
        holders.append(best)
        good.append(best)
    return tuple(holders)


def _may_stay(view: ReplicationView, group: VolumeGroup, node_id: NodeId) -> bool:
    # The node that a group has failed over from has no replica that is worth waiting for.
    is_replaced = any(stale_copy_on(view.snapshot, v.pin, node_id) for v in group.volumes)
    delay_s = 0.0 if is_replaced else REBUILD_DELAY_S
    is_away = view.is_lost(node_id) and view.seconds_in_condition(node_id) >= delay_s
    return not (is_away or view.is_drained(node_id) or view.explain_ineligible(group, node_id))
