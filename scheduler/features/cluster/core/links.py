"""Finds the common cause of the faults that nodes report about their links to one another."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.model import Fault, FaultKind, NodeCondition
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.symptoms import ProblemKey, Symptom

_EFFECT_BY_GOSSIP_FAULT: Final = {
    FaultKind.ONE_WAY_LINK: "has a one-way link to another node",
    FaultKind.UDP_BLOCKED: "does not reach another node over UDP",
}


def describe_link_fault(fault: Fault) -> str:
    """Return the rest of a sentence about its node; empty: the fault is not about other nodes."""
    if fault.silent_peers:
        return "does not reach all nodes through the tunnel"
    return _EFFECT_BY_GOSSIP_FAULT.get(fault.kind, "")


class BrokenLinks:
    """The link faults of one moment. A node with a firewall or a new address causes one on each."""

    def __init__(self, state: ClusterState) -> None:
        """Suspect the nodes that run without being ready, then the one that reaches fewest."""
        observed = state.leader_state.observed.nodes if state.leader_state else {}
        records = state.snapshot.nodes
        nodes = {records[key].name: node for key, node in observed.items() if key in records}
        self._name_by_address = {
            node.info.advertise_address: name for name, node in nodes.items() if node.info
        }
        self._half_connected = tuple(
            name
            for name, node in sorted(nodes.items())
            if node.condition in (NodeCondition.ISOLATED, NodeCondition.UNREACHABLE)
        )
        faults = [
            (-len(fault.silent_peers), name, fault.kind.name.lower())
            for name, node in nodes.items()
            if node.condition is NodeCondition.READY
            for fault in filter(describe_link_fault, node.faults)
        ]
        _, self._suspect, topic = min(faults, default=(0, "", ""))
        self._suspect_key: ProblemKey = (topic, self._suspect)

    def add_cause(self, symptom: Symptom, fault: Fault) -> Symptom:
        """Return the symptom of a fault with its likely cause, if that is a link."""
        if not describe_link_fault(fault):
            return symptom
        # Gossip's faults name their peer only in their message, so any suspect may be it.
        peers = tuple(filter(None, map(self._name_by_address.get, fault.silent_peers)))
        is_involved = not peers or self._suspect in (symptom.problem.node, *peers)
        return replace(
            symptom,
            needed_nodes=peers or self._half_connected,
            shown_below=self._suspect_key if is_involved else None,
        )
