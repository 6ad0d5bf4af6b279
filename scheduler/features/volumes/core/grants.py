"""Decides which nodes may replicate to each other without the leader."""

from __future__ import annotations

import hmac
from collections import defaultdict
from collections.abc import Sequence

from dray.cluster.replication import StandingGrant
from dray.cluster.transfers import TransferGrant
from dray.names import NodeId
from dray.scheduler.features.volumes.core.file_order import list_file_groups
from dray.scheduler.features.volumes.core.snapshots import name_snapshot
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.store.core.snapshot import Snapshot


def build_standing_grants(
    snapshot: Snapshot, groups: Sequence[VolumeGroup], key: bytes
) -> dict[NodeId, tuple[StandingGrant, ...]]:
    """Return the grants of each node that has any: one for each holder of each group.

    Leaders with the same `key` issue the same grants, so two nodes agree even if only one of them
    has heard from the new leader.
    """
    grants: defaultdict[NodeId, list[StandingGrant]] = defaultdict(list)
    groups_by_project: defaultdict[str, list[VolumeGroup]] = defaultdict(list)
    for group in groups:
        groups_by_project[group.key.project].append(group)
    for group in groups:
        source, volumes = snapshot.nodes.get(group.node_id), [v.for_node for v in group.replicated]
        if source is None or not volumes or group.is_held:
            continue
        subject = " ".join(f"{v.project}/{v.spec.name}@{v.lineage}" for v in volumes)
        file_groups = list_file_groups(group, groups_by_project[group.key.project])
        for holder in filter(None, map(snapshot.nodes.get, group.holders)):
            pair = (source.node_id, holder.node_id)
            secret = hmac.digest(key, " ".join((*pair, subject)).encode(), "sha256")
            transfer = TransferGrant(
                *pair, subject, secret, source_name=source.name, target_name=holder.name
            )
            sent_there = (other for other in file_groups if holder.node_id in other.holders)
            file_volumes = tuple(v.spec.name for other in sent_there for v in other.replicated)
            prefix = name_snapshot(holder.node_id, "")
            for node_id in pair:
                grants[node_id].append(
                    StandingGrant(
                        transfer,
                        tuple(volumes),
                        group.interval_s,
                        prefix,
                        group.is_continuous,
                        file_volumes,
                    )
                )
    return {node_id: tuple(items) for node_id, items in grants.items()}
