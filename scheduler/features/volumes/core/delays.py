"""Decides how long a failover that loses writes waits, and how long the write lease lasts.

By default it waits until the witnesses have not heard from the node for 30 s. The lease is extended
to cover the wait, so a link that returns in time finds the database still running.
"""

from __future__ import annotations

from typing import Final

from dray.cluster.replication import REVOCATION_SILENCE_S, WriteLease
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S, find_least_loss_s
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView

_CLOCK_DRIFT_FACTOR: Final = 1.125  # a witness's clock may run this much faster than the writer's


def find_configured_delay_s(view: ReplicationView, group: VolumeGroup) -> float | None:
    """Return the longest failover delay that a user has set for a group; None: there is none."""
    cluster = view.snapshot.cluster
    is_set_for_cluster = cluster.failover_delay_s > 0 or cluster.has_explicit_failover_delay
    own_delays_s = [spec.dray.failover_delay_s for spec in group.running_services.values()]
    delays_s = (
        cluster.failover_delay_s if own_s is None else own_s
        for own_s in own_delays_s
        if own_s is not None or is_set_for_cluster
    )
    return max(delays_s, default=None)


def find_default_silence_s(view: ReplicationView, group: VolumeGroup) -> float:
    """Return how long a group's node must be silent by default; 0: the default does not apply."""
    may_return = group.node_id in view.snapshot.nodes and view.is_lost(group.node_id)
    is_default = find_configured_delay_s(view, group) is None
    return DEFAULT_FAILOVER_SILENCE_S if may_return and is_default else 0.0


def find_start_delay_s(view: ReplicationView, group: VolumeGroup) -> float:
    """Return how long a group's node must be down before its failover begins.

    The witnesses measure the end of the default wait: a new leader learns late that a node is down.
    """
    is_zone_cut_off = bool(view.observed.nodes[group.node_id].cut_off_zone)
    delay_s = max(
        view.snapshot.cluster.choose_failover_delay_s(
            spec.dray.failover_delay_s, is_zone_cut_off=is_zone_cut_off
        )
        for spec in group.running_services.values()
    )
    return max(delay_s, find_default_silence_s(view, group) - REVOCATION_SILENCE_S)


def choose_lease_extension_s(view: ReplicationView, group: VolumeGroup) -> float:
    """Return by how much a group's lease can be extended without delaying or preventing a failover.

    It never outlasts the default wait, because `dray volume failover` has to wait for it too.
    """
    delay_s = find_configured_delay_s(view, group)
    wait_s = DEFAULT_FAILOVER_SILENCE_S
    if delay_s is not None:
        wait_s = min(wait_s, delay_s)
    within_wait_s = (wait_s - REVOCATION_SILENCE_S) / _CLOCK_DRIFT_FACTOR
    # What the node writes while it is cut off counts towards `volume_loss`. So does the half
    # interval by which a round is late when the leader changes.
    reserved_s = max(find_least_loss_s(v.spec) for v in group.volumes) + group.interval_s / 2
    within_loss_s = group.loss_max_s - reserved_s
    return max(0.0, min(within_wait_s, within_loss_s))


def find_expiry_silence_s(lease: WriteLease) -> float:
    """Return after how much silence a witness's last renewal of a lease has certainly expired."""
    return REVOCATION_SILENCE_S + lease.extension_s * _CLOCK_DRIFT_FACTOR
