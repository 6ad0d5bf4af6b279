"""Finds the nodes that serve fewer routes or published ports than others do.

Nodes are compared with each other. If a defect that all of them have disqualified them all, one bad
route or port would stop the failover of every site.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from dray.cluster.entry import WEB_PORTS, has_web_port
from dray.model import PublishMode, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views.text import join_truncated

_PORTS_SHOWN_MAX: Final = 3
_WEB_PORT_NAMES: Final = frozenset(f"{port}/tcp" for port in WEB_PORTS)


class _Port(NamedTuple):
    service: ServiceKey
    digest: bytes
    name: str


def has_shared_port(record: ServiceRecord) -> bool:
    """Return whether a service has a port that every entry node should publish."""
    ports = () if record.spec.is_stopped else record.spec.ports
    if record.confinement is not None:  # a tenant must not move the visitors of other projects
        return has_web_port(ports, PublishMode.INGRESS)
    return any(port.mode is PublishMode.INGRESS and not port.listens_on for port in ports)


def find_worse_nodes(
    snapshot: Snapshot, nodes: Mapping[NodeId, NodeObservation]
) -> dict[NodeId, str]:
    """Return the nodes that should leave their visitors to the others, each with the reason.

    Only the best nodes at serving routes and ports 80 and 443 stay. Other ports may matter less
    than redundancy does, so they exclude at most half of those.
    """
    refused = {
        node_id: set(_list_refused_ports(snapshot, node))
        for node_id, node in nodes.items()
        if node.service_ports is not None  # otherwise it has not reported yet
    }
    if not refused:
        return {}
    ports = set[_Port]().union(*refused.values())
    web_ports = {port for port in ports if port.name in _WEB_PORT_NAMES}
    other_ports = ports - web_ports
    web_counts = {
        key: bool(nodes[key].ingress_error) + _count_missing(nodes[key], own, web_ports)
        for key, own in refused.items()
    }
    web_count_max = min(web_counts.values())
    other_count_max = statistics.median_low(
        _count_missing(nodes[key], own, other_ports)
        for key, own in refused.items()
        if web_counts[key] == web_count_max
    )
    worse = {}
    for node_id, own in refused.items():
        rejects_routes = bool(nodes[node_id].ingress_error)
        if rejects_routes + len(own & web_ports) > web_count_max:
            worse[node_id] = _describe(own & web_ports) or "its proxy rejects its configuration"
        elif len(own & other_ports) > other_count_max:
            worse[node_id] = _describe(own & other_ports)
    return worse


def find_cut_off_nodes(
    state: ClusterState, nodes: Mapping[NodeId, NodeObservation]
) -> dict[NodeId, str]:
    """Return the nodes whose tunnel reaches no task of some service, while others reach all."""
    if not (silent := _map_silent_peers(nodes)):
        return {}
    cut_off: dict[NodeId, str] = {}
    needed: set[NodeId] = set()  # they may be the only ones that can serve their own projects
    for key in sorted(state.snapshot.services):
        items = state.task_index.tasks_of_service(key)
        hosts = {item.node_id for item in items if not item.task.stop}
        for node_id, peers in silent.items():
            if hosts and hosts <= peers:
                cut_off[node_id] = f"its tunnel does not reach {key.project}/{key.service}"
                needed |= hosts
    is_split = not needed.isdisjoint(cut_off)  # each side has something that the other lacks
    return {} if is_split else cut_off


def _map_silent_peers(nodes: Mapping[NodeId, NodeObservation]) -> dict[NodeId, set[NodeId]]:
    """Return whom each node cannot ping. Both ends count, although one reports it later."""
    by_address = {node.info.advertise_address: key for key, node in nodes.items() if node.info}
    silent = defaultdict[NodeId, set[NodeId]](set)
    for node_id, node in nodes.items():
        addresses = (address for fault in node.faults for address in fault.silent_peers)
        for peer in filter(None, map(by_address.get, addresses)):
            silent[node_id].add(peer)
            silent[peer].add(node_id)
    return silent


def _list_refused_ports(snapshot: Snapshot, node: NodeObservation) -> Iterator[_Port]:
    for key, ports in (node.service_ports or {}).items():
        for refusal in ports.refusals:
            record, is_on_one_address = snapshot.services.get(key), ":" in refusal.port
            if record is None or record.spec.is_stopped or is_on_one_address:
                continue
            if record.confinement is None or refusal.port in _WEB_PORT_NAMES:
                yield _Port(key, ports.digest, refusal.port)


def _count_missing(
    node: NodeObservation, refused: Collection[_Port], ports: Collection[_Port]
) -> int:
    """Count the ports that a node has not confirmed; it may be about to refuse a new one too."""
    table = node.service_ports or {}
    return sum(
        port in refused or port.service not in table or table[port.service].digest != port.digest
        for port in ports
    )


def _describe(ports: Collection[_Port]) -> str:
    names = join_truncated(sorted({port.name for port in ports}), _PORTS_SHOWN_MAX)
    return f"it cannot publish port {names}" if ports else ""
