"""Fetches the leader's reports of a project's tasks for a write that a follower handles.

A write records whether the revision that it replaces has served, and an apply retries what has
failed. Both depend on reports that only the leader has. If it does not respond in time, the write
proceeds on stored state alone.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto
from dray.errors import DrayError
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.lookup import project_of_request
from dray.scheduler.state.peers import Peers
from dray.views import ListTasksResponse

__all__ = ["with_leader_reports"]

LEADER_QUERY_TIMEOUT_S: Final = 1.0  # added to a write while the leader hangs
PROJECT_TASKS_MAX: Final = 500  # of a project: one page, decoded on the event loop
_REVISION_CREATING_REQUESTS: Final = (
    cluster_pb2.ApplyProjectRequest,
    cluster_pb2.RestartServicesRequest,
    cluster_pb2.RevertProjectRequest,
    cluster_pb2.RevertServiceRequest,
    cluster_pb2.ScaleServicesRequest,
)


async def with_leader_reports(peers: Peers, state: ClusterState, request: Any) -> ClusterState:
    """Return `state` with the reports of the request's project, if the write needs them."""
    if state.leader_state is not None or not isinstance(request, _REVISION_CREATING_REQUESTS):
        return state
    project = project_of_request(request)
    keys = state.service_keys(project) if project else ()
    if (
        not 0
        < sum(len(state.task_index.tasks_of_service(key)) for key in keys)
        <= PROJECT_TASKS_MAX
    ):
        return state
    query = cluster_pb2.ListTasksRequest(header=request.header, project=project)
    with contextlib.suppress(DrayError):
        message = await peers.call_leader("ListTasks", query, LEADER_QUERY_TIMEOUT_S)
        response = from_proto(message, ListTasksResponse)
        if response.header.is_observed and not response.next_page_token:
            reports = (task.observed for task in response.tasks if task.observed is not None)
            attempts = {report.task_id: report for report in reports}
            return replace(state, leader_state=LeaderState(ObservedState(attempts=attempts)))
    return state
