"""Says what a replicated volume lacks of the protection that its file asks for."""

from __future__ import annotations

from dray.views import ReplicatedVolume


def lacks_only_a_node(volume: ReplicatedVolume | None) -> bool:
    """Return whether a volume is as protected as two nodes allow, so that waiting is useless."""
    if volume is None or volume.problem or not volume.needs_third_node:
        return False
    return any(replica.age_s is not None for replica in volume.replicas)


def describe_gap(volume: ReplicatedVolume | None) -> str:
    """Return what a volume lacks; empty: nothing."""
    if volume is None:
        return "it has no replica yet"
    if volume.problem:
        return volume.problem
    pending = [replica.node for replica in volume.replicas if replica.age_s is None]
    copies = 1 + len(volume.replicas) - len(pending)
    if copies < volume.copies:
        cause = f"the first transfer to {', '.join(pending)} has not finished" if pending else ""
        cause = volume.activity or cause or "no node has been chosen for a replica yet"
        return f"it has {copies} of {volume.copies} copies so far: {cause}"
    if volume.needs_third_node:
        return "it is replicated, but an automatic failover needs a third node"
    if volume.failover_obstacle:
        return f"it would not fail over yet: {volume.failover_obstacle}"
    return ""
