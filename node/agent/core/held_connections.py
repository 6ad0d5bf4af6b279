"""Decides how long new connections wait for a task's successor, instead of being refused.

A stopped task's endpoint stays published as a *stand-in*. So the service keeps its name, VIP and
ports on all nodes, whatever their release, and they lead to an address whose packets are dropped.
When the stand-in is withdrawn, nodes delete its flows, and a client's next SYN finds the successor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.data.databases import is_store
from dray.model import (
    DependencyCondition,
    Endpoint,
    FactView,
    ServiceFacts,
    ServiceKey,
    SlotKey,
    TaskSpecEntry,
)
from dray.names import NodeId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.task import TaskState
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint, is_service_ready

# Until the successor starts, and again until it listens. Linux gives up a connect after 127 s.
HOLD_TIMEOUT_S: Final = 60.0
ASSIGNMENT_TIMEOUT_S: Final = 3.0  # for gossip to show that another node has got the successor


@dataclass(frozen=True, slots=True)
class StandIn:
    """The endpoint of a task that is being replaced. Times are monotonic.

    Attributes:
        settings: Those of its service, for when the node has no other task of it.
        assigned_at_s: When the service last had a task on some node, or was held by the leader.
    """

    endpoint: Endpoint
    node_id: NodeId
    settings: ServiceFacts
    began_at_s: float
    assigned_at_s: float


def is_client_of(client: TaskSpecEntry, server: TaskSpecEntry) -> bool:
    """Return whether a service probably needs another one to finish its requests."""
    if client.service.project != server.service.project:
        return False
    if any(dependency.service == server.service.service for dependency in client.depends_on):
        return True
    # A guess about a server that needs other servers could make them all wait for each other.
    needs_only_jobs = all(d.condition is DependencyCondition.COMPLETED for d in server.depends_on)
    is_to_store = is_store(server.template.container) and not is_store(client.template.container)
    return needs_only_jobs and is_to_store


def make_stand_in(state: TaskState, view: FactView, now_s: float) -> StandIn | None:
    """Return the stand-in of a stopping task; None: clients have another endpoint, or had none."""
    service = state.slot.service_key
    settings = view.service_settings(service)
    if settings is None or is_service_ready(view, service):
        return None
    for own in view.endpoints(service):
        if own.endpoint.task_id == state.task_id:
            endpoint = replace(own.endpoint, draining=True, address6="")  # IPv6 bypasses the VIP
            return StandIn(endpoint, own.node_id, settings, now_s, now_s)
    return None


def review_stand_in(
    stand_in: StandIn,
    assigned: AssignedTasks,
    states: Iterable[TaskState],
    view: FactView,
    now_s: float,
) -> StandIn | None:
    """Return a stand-in while clients have a successor to wait for."""
    slot, service = stand_in.endpoint.slot, stand_in.endpoint.slot.service_key
    has_failed = any(
        state.slot == slot and state.is_wanted and (state.has_attempt_ended or state.attempt > 1)
        for state in states
    )
    is_replaced = is_service_ready(view, service) or _has_successor(view, slot)
    if has_failed or is_replaced or now_s - stand_in.began_at_s > HOLD_TIMEOUT_S:
        return None
    if service.service in assigned.get_project_parts(service.project).held_services:
        return replace(stand_in, assigned_at_s=now_s)
    if any(task.slot.service_key == service for task in assigned.assignment.tasks):
        return None  # the service was stopped or removed
    # A node publishes a service without endpoints from the assignment until the container starts.
    others = view.endpoints_by_node(service).items()
    if any(node_id != stand_in.node_id and not node.endpoints for node_id, node in others):
        return replace(stand_in, assigned_at_s=now_s)
    return stand_in if now_s - stand_in.assigned_at_s <= ASSIGNMENT_TIMEOUT_S else None


def has_waiting_clients(state: TaskState, view: FactView, *, sleeps: bool, is_held: bool) -> bool:
    """Return whether a container is about to start because it was woken, or after a stand-in."""
    if not state.address or state.failures:
        return False
    if state.attempt > 1:
        return sleeps
    service = state.slot.service_key
    if not is_held or is_service_ready(view, service):
        return False
    # The stand-in's node may have shut down by now.
    endpoints = (other.endpoint for other in view.endpoints(service))
    return any(endpoint.slot == state.slot and endpoint.draining for endpoint in endpoints)


def _has_successor(view: FactView, slot: SlotKey) -> bool:
    return any(
        other.endpoint.slot == slot
        and not other.endpoint.draining
        and classify_endpoint(other)[0] < EndpointStatus.ON_DEAD_NODE
        for other in view.endpoints(slot.service_key)
    )


def add_stand_ins(
    facts: Mapping[ServiceKey, ServiceFacts], stand_ins: Iterable[StandIn]
) -> dict[ServiceKey, ServiceFacts]:
    """Return what a node publishes, with stand-ins in the place of their tasks' endpoints."""
    result = dict(facts)
    for stand_in in stand_ins:
        service = stand_in.endpoint.slot.service_key
        own = result.get(service, stand_in.settings)
        by_task = {(e.slot, e.task_id): e for e in (*own.endpoints, stand_in.endpoint)}
        result[service] = replace(own, endpoints=tuple(by_task[key] for key in sorted(by_task)))
    return result
