"""Reads what a wait needs from a leader of 904913595, which has no `Wait`, during an upgrade."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from dray import views
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import NotFound, NotLeader
from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.application.feature import Application
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class _ListedState(ClusterState):
    services: Mapping[str, views.Service] = field(default_factory=dict)

    def service_view(self, record: ServiceRecord) -> views.Service:
        return self.services.get(record.spec.name) or views.Service(record)


async def call_leader(app: Application, request: Any) -> Any:
    """Return the leader's response to the RPC that is named after a request's type."""
    method = request.DESCRIPTOR.name.removesuffix("Request")
    message = await app.peers.call_leader(method, request, FORWARD_TIMEOUT_S)
    response = from_proto(message, getattr(views, f"{method}Response"))
    if not response.header.is_observed:
        raise NotLeader("no leader is connected to the nodes", hint="see `dray status`")
    return response


async def fetch_state(app: Application, project: str) -> ClusterState:
    """Return this scheduler's state, with the leader's view of one project."""

    async def list_all(request: Any, name: str) -> list[Any]:
        items: list[Any] = []
        while True:
            try:
                response = await call_leader(app, request)
            except NotFound:  # the project is gone
                return []
            items += getattr(response, name)
            if not response.next_page_token:
                return items
            request.page.page_token = response.next_page_token

    state = app.states.current()
    services = await list_all(cluster_pb2.ListServicesRequest(project=project), "services")
    query = cluster_pb2.ListTasksRequest(project=project, with_ended=True, with_history=True)
    attempts, replaced = {}, defaultdict[ServiceKey, tuple[views.Task, ...]](tuple)
    for task in await list_all(query, "tasks"):
        if task.is_replaced:
            replaced[task.slot.service_key] += (task,)
        elif task.observed is not None:  # its dates are the planner time of a clock without offset
            attempts[task.task_id] = cast("ObservedAttempt", task.observed)
    nodes = {
        node.record.node_id: NodeObservation(node.condition, node.condition_since_unix_s)
        for node in await list_all(cluster_pb2.ListNodesRequest(), "nodes")
    }
    memory = LeaderState(ObservedState(nodes=nodes, attempts=attempts), replaced_tasks=replaced)
    by_name = {service.record.spec.name: service for service in services}
    return _ListedState(state.snapshot, state.task_index, memory, state.now_unix_s, by_name)
