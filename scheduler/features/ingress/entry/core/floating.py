"""Validates floating addresses, and reads the nodes' reports about them.

The nodes elect each address's holder themselves; the leader only says which of them are withdrawn.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.errors import AlreadyExists, InvalidRequest, NotFound
from dray.model import NodeCondition
from dray.names import NodeId
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    EntryNode,
    FloatingAddress,
    FloatingConfig,
    FloatingReport,
    FloatingStatus,
    Problem,
)

ADDRESSES_MAX: Final = 8  # each has its own keepalived on every node of its network
PROBLEM_GRACE_S: Final = 45.0  # a holder without a daemon keeps the address for 30 s
PROBLEMS_SHOWN_MAX: Final = 3
CONNECTED_CONDITIONS: Final = (NodeCondition.READY, NodeCondition.ISOLATED)


def parse_address(text: str) -> str:
    """Return an address in its normal form, or raise InvalidRequest."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        raise InvalidRequest(
            f"{text[:60]!r} is not an IP address", hint="give one without a prefix length"
        ) from None
    is_local = address.is_loopback or address.is_link_local or "%" in text
    is_mapped = isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None
    if is_local or is_mapped or address.is_multicast or address.is_unspecified:
        raise InvalidRequest(f"{text[:60]!r} is not an address that visitors can connect to")
    return str(address)


def list_addresses(snapshot: Snapshot) -> tuple[FloatingAddress, ...]:
    """Return the stored floating addresses."""
    return snapshot.entry.floating_addresses if snapshot.entry else ()


def update_addresses(
    snapshot: Snapshot, added: Sequence[FloatingAddress], removed: Sequence[str]
) -> tuple[FloatingAddress, ...]:
    """Return the floating addresses after a change, or raise the DrayError that refuses it."""
    addresses = {item.address for item in list_addresses(snapshot)}
    for address in set(map(parse_address, removed)):
        if address not in addresses:
            raise NotFound(f"{address} is not a floating address", hint="see `dray ingress status`")
        addresses.remove(address)
    addresses.update(parse_address(item.address) for item in added)
    if len(addresses) > ADDRESSES_MAX:
        raise InvalidRequest(f"a cluster can have at most {ADDRESSES_MAX} floating addresses")
    return tuple(map(FloatingAddress, sorted(addresses)))


def reject_node_address(snapshot: Snapshot, observed: ObservedState, address: str) -> None:
    """Raise AlreadyExists for a node's own address; no probe finds it while that node is down."""
    for node_id, node in observed.nodes.items():
        if node.info and node.info.advertise_address == address and node_id in snapshot.nodes:
            raise AlreadyExists(
                f"{address} is the address of node {snapshot.nodes[node_id].name}",
                hint="choose an unused address of the same network",
            )


def build_floating_configs(
    snapshot: Snapshot, observed: ObservedState
) -> dict[NodeId, FloatingConfig]:
    """Return the configuration of each node; those on other networks ignore it."""
    if not (addresses := list_addresses(snapshot)):
        return {}
    entry_nodes = snapshot.entry_decision.nodes if snapshot.entry_decision else ()
    configs = dict.fromkeys(observed.nodes, FloatingConfig(addresses, is_withdrawn=True))
    unheld = _list_unheld_addresses(addresses, entry_nodes, observed)
    for rank, node in enumerate(entry_nodes):
        claimed = unheld.intersection(_get_report(observed, node.node_id).standby_addresses)
        unheld -= claimed
        configs[node.node_id] = FloatingConfig(
            addresses, is_preferred=rank == 0, claimed_addresses=tuple(sorted(claimed))
        )
    return configs


def _list_unheld_addresses(
    addresses: Sequence[FloatingAddress], entry_nodes: Sequence[EntryNode], observed: ObservedState
) -> set[str]:
    """Return the addresses that neither an entry node nor another connected node has.

    A holder that is cut off from the cluster's network does not learn that it is withdrawn. If the
    address is on another network, its advertisements still keep the other nodes from taking it.
    """
    nodes = (observed.nodes.get(item.node_id) for item in entry_nodes)
    if not all(node and node.condition in CONNECTED_CONDITIONS for node in nodes):
        return set()
    held = (_get_report(observed, node_id).held_addresses for node_id in observed.nodes)
    return {item.address for item in addresses}.difference(*held)


def _get_report(observed: ObservedState, node_id: NodeId) -> FloatingReport:
    node = observed.nodes.get(node_id)
    is_current = node is not None and node.condition in CONNECTED_CONDITIONS
    return node.floating if node and node.floating and is_current else FloatingReport()


def awaits_handover(
    node_id: NodeId, observed: ObservedState, entry_ids: Collection[NodeId]
) -> bool:
    """Return whether a node still has an address that an entry node is about to take."""
    return any(
        address in _get_report(observed, other).standby_addresses
        for address in _get_report(observed, node_id).held_addresses
        for other in entry_ids
    )


def list_floating_statuses(
    snapshot: Snapshot, observed: ObservedState
) -> tuple[FloatingStatus, ...]:
    """Return the stored addresses, and removed ones that a node still has."""
    reports = {
        snapshot.nodes[node_id].name: _get_report(observed, node_id)
        for node_id, node in observed.nodes.items()
        if node.floating and node_id in snapshot.nodes
    }
    addresses = {item.address for item in list_addresses(snapshot)}
    for report in reports.values():
        addresses.update(report.held_addresses, report.standby_addresses)
    names = sorted(reports)
    return tuple(
        FloatingStatus(
            address,
            tuple(name for name in names if address in reports[name].held_addresses),
            tuple(name for name in names if address in reports[name].standby_addresses),
            tuple(
                f"{name}: {problem.message}"
                for name in names
                for problem in reports[name].problems
                if problem.address == address
            ),
        )
        for address in sorted(addresses)
    )


def list_floating_symptoms(snapshot: Snapshot, observed: ObservedState) -> Iterator[Symptom]:
    """Yield the addresses that have no holder, several, or a node that cannot take part."""
    for status in list_floating_statuses(snapshot, observed) if list_addresses(snapshot) else ():
        parts = list(status.problems[:PROBLEMS_SHOWN_MAX])
        if not status.holders:
            parts.insert(0, "no connected node has this floating address")
        elif len(status.holders) > 1:
            parts.insert(
                0,
                f"{len(status.holders)} nodes have this floating address: "
                "a firewall or the network drops VRRP (IP protocol 112) between them",
            )
        if parts:
            message = "; ".join(parts)
            problem = Problem(
                ProblemKind.ADDRESS, status.address, "", "", "", message, "dray ingress status"
            )
            yield Symptom("address", PROBLEM_GRACE_S, problem)
