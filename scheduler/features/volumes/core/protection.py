"""Proves a group's protection: rehearses its failover with the rules that would carry it out."""

from __future__ import annotations

from collections.abc import Mapping

from dray.cluster.replication import (
    WRITE_LEASE_S,
    LeaseState,
    PoolSnapshot,
    PoolVolume,
    ReplicaReport,
)
from dray.names import NodeId
from dray.scheduler.features.volumes.core.leases import is_armed, measure_stopped_s
from dray.scheduler.features.volumes.core.promotion import (
    choose_takeover,
    explain_blocked_failover,
    explain_excess_loss,
)
from dray.scheduler.planning.replication.drains import explain_immovable
from dray.scheduler.planning.replication.groups import VolumeGroup, lineage_of
from dray.scheduler.planning.replication.nodes import ReplicationView

__all__ = ["explain_lost_quorum", "explain_no_failover"]


def explain_no_failover(
    view: ReplicationView, group: VolumeGroup, ages_s: Mapping[NodeId, float]
) -> str:
    """Return why a group with `volume_loss` would not fail over now; empty: it would.

    Args:
        view: The cluster.
        group: The group, whose node is assumed to be lost at this moment.
        ages_s: The ages of the known replicas, by holder.
    """
    return (
        explain_blocked_failover(view, group)
        or explain_immovable(group)
        or explain_lost_quorum(view, group.node_id)
        or _explain_no_takeover(view, group, ages_s)
        or _explain_no_revocation(view, group)
    )


def explain_lost_quorum(view: ReplicationView, node_id: NodeId) -> str:
    """Return why there would be no leader after the loss of a node; empty: there would be one."""
    managers = [key for key, record in view.snapshot.nodes.items() if record.is_manager]
    if node_id not in managers:
        return ""
    if len(managers) == 1:
        return f"{view.name_of(node_id)} is the only manager"
    others = [key for key in managers if key != node_id]
    absent = sorted(view.name_of(key) for key in others if not view.is_connected(key))
    # An external etcd keeps its quorum, and then any one scheduler can lead.
    is_etcd_managed = any(record.store_signer for record in view.snapshot.schedulers.values())
    if len(others) - len(absent) >= (len(managers) // 2 + 1 if is_etcd_managed else 1):
        return ""
    cause = f"{', '.join(absent)} does not respond" if absent else "add a third one"
    return f"the managers have no quorum without {view.name_of(node_id)}; {cause}"


def _explain_no_takeover(
    view: ReplicationView, group: VolumeGroup, ages_s: Mapping[NodeId, float]
) -> str:
    def build_report(age_s: float | None) -> ReplicaReport:
        if age_s is None:
            return ReplicaReport()
        return ReplicaReport(
            tuple(
                PoolVolume(v.pin.volume, snapshots=(PoolSnapshot("", lineage_of(v.pin), age_s),))
                for v in group.volumes
            )
        )

    connected = filter(view.is_connected, group.holders)
    reports = {node_id: build_report(ages_s.get(node_id)) for node_id in connected}
    # A node that is cut off now writes for one more lease.
    takeover = choose_takeover(view, group, group.holders, reports, -WRITE_LEASE_S)
    return takeover if isinstance(takeover, str) else explain_excess_loss(view, group, takeover)


def _explain_no_revocation(view: ReplicationView, group: VolumeGroup) -> str:
    for leases in (volume.state.leases for volume in group.volumes):
        if not is_armed(leases):
            return f"{view.name_of(group.node_id)} has no write lease yet"
        revoked = {item.lease_id: LeaseState(item.lease_id, is_revoked=True) for item in leases}
        witnesses = {node_id for lease in leases for node_id in lease.witnesses}
        reports = dict.fromkeys(filter(view.is_connected, witnesses), revoked)
        if measure_stopped_s(leases, reports) is None:
            absent = ", ".join(sorted(map(view.name_of, witnesses - reports.keys())))
            return f"its witness {absent} does not respond"
    return ""
