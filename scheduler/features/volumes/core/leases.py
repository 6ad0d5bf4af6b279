"""Decides who witnesses a volume's write lease, and when its writers have certainly stopped.

The node of a volume may write while half of a lease's witnesses renew it (`dray.node.fence`). The
rules that rule out two writers:

1. The stored list has every lease that the node may be enforcing. It is only appended to, and a
   lease is dropped only after the node has reported that it enforces a later one.
2. A replica takes over only if the node has reported that it enforces one of them, and too few
   witnesses of each are left to renew it. The commit fails if the list has changed meanwhile.
3. A lease is marked as revoked before any witness is asked, so that every leader replaces it.
4. The leader waits for a lease's extension, which witnesses do not know.
5. The target of a move acquires its first lease before it has the volume, and the switch stores it
   (`dray.scheduler.features.volumes.first_leases`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.replication import (
    REVOCATION_SILENCE_S,
    WRITE_LEASE_S,
    HeldLeases,
    LeaseAssignment,
    LeaseState,
    WitnessAddress,
    WriteLease,
)
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.features.volumes.core.delays import find_expiry_silence_s
from dray.scheduler.planning.replication.drains import explain_immovable
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView, is_essential_manager
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.volume_records import is_armed

LEASES_MAX: Final = 8  # of one volume, and one more without witnesses
WitnessReports = Mapping[NodeId, Mapping[str, LeaseState]]
"""What each witness that responded has said, by lease id."""


def choose_witnesses(
    view: ReplicationView,
    group: VolumeGroup,
    holders: Collection[NodeId],
    unreachable: Collection[NodeId],
    refusing: Collection[NodeId],
) -> tuple[NodeId, ...]:
    """Return the witnesses that a group should have; none if nothing would fail it over.

    Two for each replica, so that the writer outlives the loss of as many nodes as it has replicas.

    Args:
        holders: Its holders, which are preferred: a failover needs one anyway.
        unreachable: Nodes that its renewals do not reach.
        refusing: Nodes that did not accept their leases, and so could not revoke one.
    """
    nodes = view.snapshot.nodes
    managers = {node_id for node_id, record in nodes.items() if record.is_manager}
    if not _could_fail_over(view, group, holders):
        return ()
    leases = group.volumes[0].state.leases
    present = leases[-1].witnesses if leases else ()
    kept = [
        node
        for node in present
        if node not in unreachable
        and (view.is_connected(node) or view.condition_of(node) is NodeCondition.AGENT_DOWN)
    ]
    missing = 2 * (group.copies - 1) - len(kept)
    if missing <= 0:
        return tuple(kept[: 2 * (group.copies - 1)])
    zone = view.zone_of(group.node_id)
    ranked = sorted(
        (view.zone_of(node) == zone, node not in holders, node not in managers, record.name, node)
        for node, record in nodes.items()
        if node not in (group.node_id, *kept) and view.is_connected(node)
    )
    candidates = [item[-1] for item in ranked]
    chosen = [*kept, *[node for node in candidates if node not in unreachable][:missing]]
    if not chosen and not any(lease.is_acquired and lease.witnesses for lease in leases):
        # A lease binds its node only once a witness has responded, so it can go on asking them.
        willing = (node for node in candidates if node not in refusing)
        return tuple(sorted(sorted(willing, key=lambda node: node not in present)[:missing]))
    if len(chosen) % 2:  # one more does not raise the quorum, and counts as soon as it is reached
        spare = (node for node in present if node not in chosen and node not in refusing)
        chosen += list(filter(view.is_connected, spare))[:1]
    return tuple(sorted(chosen))


def _could_fail_over(
    view: ReplicationView, group: VolumeGroup, holders: Collection[NodeId]
) -> bool:
    """Return whether a group could fail over if all other nodes were up.

    Otherwise a lease would protect nothing, and would stop the writer when a witness is lost.
    """
    if not group.loss_max_s or explain_immovable(group):
        return False
    if is_essential_manager(view.snapshot, group.node_id):
        return False
    if lacks_third_node(view.snapshot, group.node_id):
        return False
    return not all(view.explain_ineligible(group, node_id) for node_id in holders)


def lacks_third_node(snapshot: Snapshot, node_id: NodeId) -> bool:
    """Return whether a node has at most one peer.

    It cannot tell the loss of that peer from a broken link, so a lease would stop it in both cases.
    """
    return len(snapshot.nodes) - (node_id in snapshot.nodes) < 2


def with_witnesses(
    leases: Sequence[WriteLease],
    witnesses: tuple[NodeId, ...],
    secret: bytes,
    extension_s: float = 0.0,
) -> tuple[WriteLease, ...]:
    """Return the list with a new lease, unless its newest has these terms and is in force."""
    if len(leases) >= LEASES_MAX:
        witnesses = ()  # such a lease is acquired at once, which empties the list
    newest = leases[-1] if leases else WriteLease()
    is_outdated = newest.is_revoked or newest.extension_s != extension_s
    if set(newest.witnesses) == set(witnesses) and not (is_outdated and witnesses):
        return tuple(leases)
    return (*leases, WriteLease(secret, witnesses, extension_s=extension_s if witnesses else 0.0))


def with_acquired(
    leases: Sequence[WriteLease], acquired: Collection[str]
) -> tuple[WriteLease, ...]:
    """Return the list after its node has reported which leases it enforces."""
    for index, lease in reversed(list(enumerate(leases))):
        if lease.lease_id in acquired:
            rest = (replace(lease, is_acquired=True), *leases[index + 1 :])
            return () if len(rest) == 1 and not lease.witnesses else rest
    return tuple(leases)


def assume_revoked(
    reports: WitnessReports, silence_s: float = REVOCATION_SILENCE_S
) -> WitnessReports:
    """Return what the witnesses would have said if those with this silence had revoked."""
    return {
        node_id: {
            lease_id: replace(state, is_revoked=state.is_revoked or state.silent_s >= silence_s)
            for lease_id, state in states.items()
        }
        for node_id, states in reports.items()
    }


def measure_stopped_s(leases: Sequence[WriteLease], reports: WitnessReports) -> float | None:
    """Return for how long nothing has written, at least; None: something may still write."""
    if not is_armed(leases):
        return None
    stopped_s = []
    for lease in leases:
        states = (reports.get(node, {}).get(lease.lease_id) for node in lease.witnesses)
        revoked = sorted(state.silent_s for state in states if state and has_expired(lease, state))
        needed = len(lease.witnesses) - lease.quorum + 1
        if len(revoked) < needed:
            return None
        silent_s = revoked[-needed]  # every quorum has one of these witnesses
        stopped_s.append(silent_s - WRITE_LEASE_S - lease.extension_s)
    return max(0.0, min(stopped_s))


def has_expired(lease: WriteLease, state: LeaseState) -> bool:
    """Return whether a witness has revoked a lease, and its last renewal is no longer in force."""
    is_extension_over = not lease.extension_s or state.silent_s >= find_expiry_silence_s(lease)
    return state.is_revoked and is_extension_over


def find_lease_duration_s(group: VolumeGroup) -> float:
    """Return for how long a group's node may still write once it is cut off."""
    extensions_s = (lease.extension_s for v in group.volumes for lease in v.state.leases)
    return WRITE_LEASE_S + max(extensions_s, default=0.0)


def list_addresses(
    view: ReplicationView, leases: Sequence[WriteLease], known: Sequence[WitnessAddress]
) -> tuple[WitnessAddress, ...]:
    """Return the witnesses' addresses; one that has not connected in this term keeps its own."""
    addresses = {item.node_id: item.address for item in known}
    witnesses = sorted({node_id for lease in leases for node_id in lease.witnesses})
    for node_id in witnesses:
        if (node := view.observed.nodes.get(node_id)) and node.info:
            addresses[node_id] = node.info.advertise_address
    return tuple(WitnessAddress(node, addresses[node]) for node in witnesses if node in addresses)


def build_assignments(
    snapshot: Snapshot, arriving: Iterable[VolumePin] = ()
) -> dict[NodeId, LeaseAssignment]:
    """Return the leases of each node that has any, without a version.

    Args:
        arriving: The pins that running moves are going to store.
    """
    held: defaultdict[NodeId, list[HeldLeases]] = defaultdict(list)
    witnessed: defaultdict[NodeId, list[WriteLease]] = defaultdict(list)
    addresses: defaultdict[NodeId, dict[NodeId, WitnessAddress]] = defaultdict(dict)
    stored = (pin for _, pin in sorted(snapshot.volume_pins.items()))
    for pin in (*stored, *(replace(pin, stale_copies=()) for pin in arriving)):
        if (state := pin.replication) is None:
            continue
        if state.leases:
            held[pin.node_id].append(HeldLeases(pin.volume, state.leases))
            addresses[pin.node_id].update((item.node_id, item) for item in state.addresses)
        for lease in state.leases:
            for node_id in lease.witnesses:
                witnessed[node_id].append(WriteLease(lease.secret, lease.witnesses))
        # The node of a replaced copy stays fenced: it may not have learned that its task is over.
        earlier = {promotion.generation: promotion.leases for promotion in state.promotions}
        for copy in pin.stale_copies:
            if leases := earlier.get(copy.generation):
                held[copy.node_id].append(HeldLeases(pin.volume, leases))
    return {
        node_id: LeaseAssignment(
            held=tuple(held[node_id]),
            witnessed=tuple(witnessed[node_id]),
            addresses=tuple(addresses[node_id].values()),
        )
        for node_id in {*held, *witnessed}
    }
