"""Assesses from the nodes' reports which of them could receive visitors."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.addresses import is_public_address
from dray.cluster.entry import has_web_port, is_local_proxy
from dray.cluster.ingress import PROXY
from dray.cluster.mesh import is_mesh_address, parse_address_label
from dray.model import Availability, NodeCondition, NodeRecord, PublishMode, ServiceKey
from dray.names import NodeId, TaskId
from dray.scheduler.features.ingress.entry.core.defects import (
    find_cut_off_nodes,
    find_worse_nodes,
    has_shared_port,
)
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.planner_time import NO_TIME

_FAILED_CONDITIONS: Final = (NodeCondition.DOWN, NodeCondition.STALLED, NodeCondition.ISOLATED)
_UNREPORTED: Final = NodeObservation(NodeCondition.UNKNOWN, NO_TIME)


class Serving(enum.Enum):
    """Whether a node would serve a visitor now."""

    YES = enum.auto()
    NO = enum.auto()
    UNKNOWN = enum.auto()


@dataclass(frozen=True, slots=True)
class Candidate:
    """A node, as the decision sees it.

    Attributes:
        addresses: Where visitors reach it; empty: unknown.
        is_going_down: It is drained, leaves the cluster, or its host shuts down.
        is_proxy_due: The planner waits to stop its proxy, such as for an update.
        projects: Those of which it runs a routed service, or one with port 80 or 443.
        reason: Why it does not serve, or why that is unknown.
    """

    serving: Serving
    addresses: tuple[str, ...] = ()
    is_going_down: bool = False
    is_proxy_due: bool = False
    projects: frozenset[str] = frozenset()
    reason: str = ""

    @property
    def is_public(self) -> bool:
        """Whether a public name can lead to it."""
        return any(map(is_public_address, self.addresses))

    @property
    def is_stopping(self) -> bool:
        """Whether it is about to stop serving."""
        return self.is_going_down or self.is_proxy_due


def assess_nodes(state: ClusterState) -> dict[NodeId, Candidate]:
    """Return all nodes, in the order of their names."""
    leader = state.leader_state
    observed = leader.observed if leader else ObservedState()
    waits = leader.pending_reasons.values() if leader else ()
    due = {wait.node for wait in waits if isinstance(wait, reasons.VisitorsLeaving)}
    sites, candidates = _Sites(state, observed), {}
    for record in sorted(state.snapshot.nodes.values(), key=lambda record: record.name):
        node = observed.nodes.get(record.node_id, _UNREPORTED)
        addresses = list_public_addresses(record, node)
        serving, reason = sites.assess(record.node_id, node)
        if node.info and not addresses:
            serving, reason = Serving.NO, "it is behind NAT, and has no public address"
        is_drained = record.availability is Availability.DRAIN or node.is_leaving
        is_shutting_down = node.is_shutting_down or bool(node.entry and node.entry.is_stopping)
        candidates[record.node_id] = Candidate(
            serving,
            addresses,
            is_drained or is_shutting_down,
            record.name in due,
            frozenset(sites.projects[record.node_id]),
            reason,
        )
    usable = {
        node_id: observed.nodes.get(node_id, _UNREPORTED)
        for node_id, candidate in candidates.items()
        if candidate.serving is not Serving.NO and not candidate.is_going_down
    }
    worse = find_worse_nodes(state.snapshot, usable)
    # A node that has gone silent may be dead, and must not displace those that miss it.
    ready = {
        node_id: node
        for node_id, node in usable.items()
        if node_id not in worse and candidates[node_id].serving is Serving.YES
    }
    for node_id, reason in (worse | find_cut_off_nodes(state, ready)).items():
        candidates[node_id] = replace(candidates[node_id], serving=Serving.NO, reason=reason)
    return candidates


def list_public_addresses(record: NodeRecord, node: NodeObservation) -> tuple[str, ...]:
    """Return the addresses in a node's label, or else the one that other nodes use."""
    if labelled := parse_address_label(record):
        return labelled
    address = node.info.advertise_address if node.info else ""
    return (address,) if address and not is_mesh_address(address) else ()


def _is_published(state: ClusterState, observed: ObservedState, key: ServiceKey) -> bool:
    """Return whether a node runs a service and publishes its ports, so that all learn of them."""
    return any(
        observed.is_task_serving(item.node_id, item.task.task_id)
        and key in (observed.nodes.get(item.node_id, _UNREPORTED).service_ports or {})
        for item in state.task_index.tasks_of_service(key)
    )


class _Sites:
    """The services that visitors use, and the nodes of their tasks."""

    def __init__(self, state: ClusterState, observed: ObservedState) -> None:
        self._observed = observed
        self.projects: Mapping[NodeId, set[str]] = defaultdict(set)
        self._proxy_tasks: Mapping[NodeId, dict[TaskId, ServiceKey]] = defaultdict(dict)
        self._needs_proxy = self._has_routes = False
        self._published: set[ServiceKey] = set()
        for key, record in state.snapshot.services.items():
            spec = record.spec
            is_proxy = is_local_proxy(key, spec.ports)
            if has_shared_port(record) and _is_published(state, observed, key):
                self._published.add(key)
            is_site = is_proxy or spec.dray.ingress or has_web_port(spec.ports, PublishMode.INGRESS)
            if spec.is_stopped or not is_site:
                continue
            self._needs_proxy |= is_proxy
            self._has_routes |= bool(spec.dray.ingress)
            for item in state.task_index.tasks_of_service(key):
                if not item.task.stop:
                    self.projects[item.node_id].add(key.project)
                    if is_proxy:
                        self._proxy_tasks[item.node_id][item.task.task_id] = key

    def assess(self, node_id: NodeId, node: NodeObservation) -> tuple[Serving, str]:
        """Return whether a node serves, and the reason unless it does."""
        if node.condition in _FAILED_CONDITIONS:
            return Serving.NO, f"it is {node.condition.name.lower()}"
        if node.condition is NodeCondition.AGENT_DOWN and node.is_host_up is False:
            return Serving.NO, "its host does not respond"
        if self._needs_proxy and not self._proxy_tasks[node_id]:
            return Serving.NO, "it runs no proxy"
        # Proxies and published ports keep working without the node's daemon or its stream.
        if node.condition is not NodeCondition.READY or node.is_catching_up:
            return Serving.UNKNOWN, "it has not reported to the leader"
        return self._check_proxy(node_id, node) or self._check_ports(node) or (Serving.YES, "")

    def _check_proxy(self, node_id: NodeId, node: NodeObservation) -> tuple[Serving, str] | None:
        if not (tasks := self._proxy_tasks[node_id]):
            return None
        if all(map(self._observed.is_task_broken, tasks)):
            return Serving.NO, "its proxy does not serve"
        if not any(self._observed.is_task_serving(node_id, task_id) for task_id in tasks):
            return Serving.UNKNOWN, "its proxy has not started"
        has_no_routes = node.routes is not None and not node.routes
        if PROXY in tasks.values() and self._has_routes and has_no_routes:
            if node.ingress_error:
                return Serving.NO, "its proxy rejects its configuration"
            return Serving.UNKNOWN, "its proxy has not loaded the routes"
        return None

    def _check_ports(self, node: NodeObservation) -> tuple[Serving, str] | None:
        # A node that has just reconnected has not reported its ports yet, and still serves them.
        if node.service_ports is None or self._published <= node.service_ports.keys():
            return None
        return Serving.UNKNOWN, "it has not confirmed the published ports"
