"""Handles the read-only RPCs for the cluster, projects, services, tasks, nodes and events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final

from dray.addresses import HostPort, parse_host_port
from dray.api.v1 import cluster_pb2
from dray.convert import WIRE_MINOR, to_bytes
from dray.errors import InvalidRequest, NotFound
from dray.model import (
    ContentKind,
    Event,
    EventKind,
    EventLevel,
    ProjectSpec,
    ServiceKey,
    ServiceRecord,
    SlotKey,
)
from dray.names import ID_BYTES, NodeId, TaskId, id_text
from dray.scheduler.access.core.task_rights import decide_engine_access
from dray.scheduler.access.core.visibility import TenantScope, find_tenant_scope
from dray.scheduler.api.calls import get_caller_address, get_current_caller
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.cluster.core.problems import describe_skipped
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.replication.drains import list_movable_volumes
from dray.scheduler.state.core.changes import service_changes
from dray.scheduler.state.core.cluster import ClusterState, estimate_ports_bytes
from dray.scheduler.state.core.etcd_servers import etcd_statuses
from dray.scheduler.state.core.ingress.status import certificate_warnings
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.core.lookup import (
    find_node,
    find_project,
    find_revision,
    find_service,
    project_spec,
    revisions_of,
)
from dray.scheduler.state.core.outcomes import RevisionOutcomes, observed_outcome
from dray.scheduler.state.core.task_history import task_history
from dray.scheduler.state.environment import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.state.paging import Page, Paginator
from dray.scheduler.store.core.events import events_newest_first
from dray.views import (
    DiffRevisionsResponse,
    GetClusterInfoResponse,
    GetConfigResponse,
    GetNodeResponse,
    GetProjectResponse,
    GetServiceResponse,
    GetStatusResponse,
    GetTaskResponse,
    LeaderStatus,
    ListEventsResponse,
    ListNodesResponse,
    ListProjectsResponse,
    ListRevisionsResponse,
    ListServicesResponse,
    ListTasksResponse,
    SchedulerStatus,
    SlotStateCount,
    Task,
)

__all__ = ["ReadHandlers"]

UNCACHED_COUNT_TASKS_MAX: Final = 10_000  # tasks that are counted again for every status: 50 ms
COUNT_CACHE_TTL_S: Final = 5.0  # how old the counts of more tasks may be: 2,000,000 take seconds
PROBLEMS_MAX: Final = 100  # in a status
STATUS_SERVERS_MAX: Final = 16  # schedulers, and servers of etcd, in a status


class ReadHandlers:
    """One scheduler's handlers of the read-only RPCs."""

    def __init__(self, environment: ApiEnvironment, states: StateProvider) -> None:
        """Store the dependencies."""
        self._environment = environment
        self._states = states
        self._paginator = Paginator(environment.scheduler_id, states, environment.clock)
        self._slot_count_lock = asyncio.Lock()
        self._cached_slot_counts: tuple[float, bool, tuple[SlotStateCount, ...]] | None = None

    # --- the cluster ---

    async def get_cluster_info(self, request: cluster_pb2.GetClusterInfoRequest) -> HandlerResult:
        """Return the cluster record and this scheduler's version."""
        state = self._states.current()
        version = self._environment.version
        return HandlerResult(
            GetClusterInfoResponse(
                cluster=state.snapshot.cluster,
                version=version,
                wire_minor=WIRE_MINOR,
                engine_access=decide_engine_access(get_current_caller()),
                caller_address=get_caller_address(),
            ),
            state,
        )

    async def get_status(self, request: cluster_pb2.GetStatusRequest) -> HandlerResult:
        """Return the health of the cluster."""
        store = await self._environment.store_status()
        full_here = await asyncio.to_thread(self._environment.host_if_etcd_disk_full)
        state = self._states.current()
        servers = etcd_statuses(
            store,
            state,
            self._own_host(state),
            full_here,
            is_own=self._environment.has_managed_etcd,
        )
        leader = self._environment.leadership.leader()
        memory, upgrade = state.leader_state, state.snapshot.upgrade
        tenant = find_tenant_scope(state.snapshot, request.header.caller)
        reply = GetStatusResponse(
            leader=_leader_status(leader),
            schedulers=_scheduler_statuses(state, leader),
            etcd=servers[:STATUS_SERVERS_MAX],
            nodes=state.condition_counts(),
            slots=await self._slot_counts(state, tenant),
            last_round=memory.last_round if memory else None,
            orphans=sum(map(len, memory.orphans.values())) if memory else 0,
            problems=tuple(islice(describe_skipped(state), PROBLEMS_MAX)),
            certificate_warnings=certificate_warnings(state.snapshot, state.now_unix_s),
            upgrade=upgrade if upgrade and (upgrade.is_running or upgrade.failure) else None,
        )
        return HandlerResult(reply, state)

    def _own_host(self, state: ClusterState) -> str:
        """Return the host that this scheduler is reached at; empty: it is not in the store."""
        record = state.snapshot.schedulers.get(self._environment.scheduler_id)
        address = _parse_optional_address(record.address) if record else None
        return address.host if address else ""

    async def _slot_counts(
        self, state: ClusterState, tenant: TenantScope | None
    ) -> tuple[SlotStateCount, ...]:
        """Return the number of slots in each state; of a large cluster, from a few seconds ago."""
        if tenant is not None:
            keys = [key for key in state.service_keys() if tenant.has_project(key.project)]
            return await self._states.run_in_thread_if_large(
                state, lambda state: state.count_slots(keys)
            )
        if state.task_index.task_count <= UNCACHED_COUNT_TASKS_MAX:
            return state.slot_counts()
        async with self._slot_count_lock:
            clock, cached = self._environment.clock, self._cached_slot_counts
            is_observed = state.leader_state is not None
            is_new = cached is not None and clock.monotonic_s() - cached[0] <= COUNT_CACHE_TTL_S
            if cached is not None and is_new and cached[1] is is_observed:
                return cached[2]
            counts = await self._states.run_in_thread_if_large(state, ClusterState.slot_counts)
            self._cached_slot_counts = (clock.monotonic_s(), is_observed, counts)
            return counts

    # --- projects and services ---

    async def get_project(self, request: cluster_pb2.GetProjectRequest) -> HandlerResult:
        """Return one project."""
        state = self._states.current()
        find_project(state.snapshot, request.project)
        spec = project_spec(state.snapshot, request.project)
        reply = GetProjectResponse(project=state.project_view(request.project), spec=spec)
        if request.with_secret_times:
            record = state.snapshot.projects[request.project]
            times = await ProjectContentStore(self._environment).read_secret_times(record)
            reply = replace(reply, secret_times=times)
        return HandlerResult(reply, state)

    async def get_config(self, request: cluster_pb2.GetConfigRequest) -> HandlerResult:
        """Return the content of a config."""
        state = self._states.current()
        find_project(state.snapshot, request.project)
        contents = ProjectContentStore(self._environment)
        content = await contents.read_content(request.project, ContentKind.CONFIG, request.config)
        if content is None:
            raise NotFound(f"project {request.project} has no config {request.config[:100]!r}")
        return HandlerResult(GetConfigResponse(content=content), state)

    async def list_projects(self, request: cluster_pb2.ListProjectsRequest) -> HandlerResult:
        """Return projects by name."""
        page = self.paginate(request, lambda state: sorted(state.snapshot.projects))
        projects = await self._states.run_in_thread_if_large(
            page.state, lambda state: tuple(map(state.project_view, page.items))
        )
        return HandlerResult(
            ListProjectsResponse(projects=projects, next_page_token=page.next_token), page.state
        )

    async def get_service(self, request: cluster_pb2.GetServiceRequest) -> HandlerResult:
        """Return one service with its newest revision, or a kept one."""
        state = self._states.current()
        record = find_service(state.snapshot, request.project, request.service)
        if request.HasField("revision"):
            record = find_revision(state.snapshot, record, request.revision)
        return HandlerResult(GetServiceResponse(service=state.service_view(record)), state)

    async def list_services(self, request: cluster_pb2.ListServicesRequest) -> HandlerResult:
        """Return services by project and name."""
        project = request.project

        def keys(state: ClusterState) -> list[ServiceKey]:
            services = state.snapshot.services
            return sorted(key for key in services if not project or key.project == project)

        def size(state: ClusterState, key: ServiceKey) -> int:
            return len(to_bytes(state.snapshot.services[key]))

        page = self.paginate(request, keys, size)
        services = page.state.snapshot.services
        views = tuple(page.state.service_view(services[key]) for key in page.items)
        return HandlerResult(
            ListServicesResponse(services=views, next_page_token=page.next_token), page.state
        )

    async def list_revisions(self, request: cluster_pb2.ListRevisionsRequest) -> HandlerResult:
        """Return a service's kept revisions, newest first."""

        def kept(state: ClusterState) -> list[ServiceRecord]:
            newest = find_service(state.snapshot, request.project, request.service)
            return RevisionOutcomes(
                state.snapshot, partial(observed_outcome, state)
            ).revision_history(newest)

        page = self.paginate(request, kept, lambda _, record: len(to_bytes(record)))
        return HandlerResult(
            ListRevisionsResponse(revisions=page.items, next_page_token=page.next_token),
            page.state,
        )

    async def diff_revisions(self, request: cluster_pb2.DiffRevisionsRequest) -> HandlerResult:
        """Return the differences between two revisions of a service."""
        state = self._states.current()
        newest = find_service(state.snapshot, request.project, request.service)
        to = newest
        if request.HasField("to_revision"):
            to = find_revision(state.snapshot, newest, request.to_revision)
        older = [
            revision
            for revision in revisions_of(state.snapshot, newest)
            if revision.revision < to.revision
        ]
        if request.HasField("from_revision"):
            before = find_revision(state.snapshot, newest, request.from_revision)
        elif older:
            before = older[0]
        else:
            raise NotFound(
                f"no kept revision of {request.project}/{request.service} is older than "
                f"{to.revision}",
                hint="see `dray history`",
            )
        project, service = request.project, request.service
        by_service = service_changes(
            ProjectSpec(project, (before.spec,)), ProjectSpec(project, (to.spec,))
        )
        _, changes = by_service.get(service, (None, ()))
        reply = DiffRevisionsResponse(
            from_revision=before.revision, to_revision=to.revision, changes=changes
        )
        return HandlerResult(reply, state)

    # --- tasks ---

    async def get_task(self, request: cluster_pb2.GetTaskRequest) -> HandlerResult:
        """Return one task."""
        if len(request.task_id) != ID_BYTES:
            raise InvalidRequest("task_id must have 16 bytes", context={"field": "task_id"})
        state = self._states.current()
        task_id = TaskId(id_text(request.task_id))
        assigned = state.task_index.find_task(task_id)
        if assigned is None:
            raise NotFound(f"there is no task {task_id}", hint="see `dray ps`")
        return HandlerResult(
            GetTaskResponse(task=state.task_view(assigned, with_usage=True)), state
        )

    async def list_tasks(self, request: cluster_pb2.ListTasksRequest) -> HandlerResult:
        """Return tasks by slot."""
        page = self.paginate(
            request,
            lambda state: _matching_tasks(state, request),
            lambda state, item: (
                0 if isinstance(item, Task) else estimate_ports_bytes(state.ports_of(item))
            ),
        )
        usage = request.with_usage
        tasks = tuple(
            item if isinstance(item, Task) else page.state.slot_view(item, with_usage=usage)
            for item in page.items
        )
        return HandlerResult(
            ListTasksResponse(tasks=tasks, next_page_token=page.next_token), page.state
        )

    # --- nodes ---

    async def get_node(self, request: cluster_pb2.GetNodeRequest) -> HandlerResult:
        """Return one node."""
        state = self._states.current()
        record = find_node(state.snapshot, request.node)
        memory = state.leader_state
        evidence = memory.probe_evidence if memory else ()
        reply = GetNodeResponse(
            node=state.node_view(record),
            orphans=memory.orphans.get(record.node_id, ()) if memory else (),
            evidence=tuple(finding for finding in evidence if finding.target == record.node_id),
            replicated_volumes=list_movable_volumes(state.snapshot, record.node_id),
        )
        return HandlerResult(reply, state)

    async def list_nodes(self, request: cluster_pb2.ListNodesRequest) -> HandlerResult:
        """Return nodes by name."""

        def ids(state: ClusterState) -> list[NodeId]:
            nodes = state.snapshot.nodes
            return sorted(nodes, key=lambda node_id: (nodes[node_id].name, node_id))

        page = self.paginate(request, ids)
        nodes = page.state.snapshot.nodes
        views = tuple(page.state.node_view(nodes[node_id]) for node_id in page.items)
        return HandlerResult(
            ListNodesResponse(nodes=views, next_page_token=page.next_token), page.state
        )

    # --- events ---

    async def list_events(self, request: cluster_pb2.ListEventsRequest) -> HandlerResult:
        """Return events, newest first."""
        page = self.paginate(request, lambda state: list(_matching_events(state, request)))
        return HandlerResult(
            ListEventsResponse(events=page.items, next_page_token=page.next_token), page.state
        )

    def paginate(
        self,
        request: Any,
        items_of: Callable[[ClusterState], Iterable[Any]],
        size_of: Callable[[ClusterState, Any], int] | None = None,
    ) -> Page[Any]:
        """Return the page of a list that a request asks for."""
        return self._paginator.get_page(
            request.page.items_max, request.page.page_token, items_of, size_of
        )


def _leader_status(leader: LeaderInfo | None) -> LeaderStatus | None:
    if leader is None:
        return None
    return LeaderStatus(
        leader.scheduler_id, leader.epoch, leader.address, leader.node_id, leader.since_unix_s
    )


def _scheduler_statuses(
    state: ClusterState, leader: LeaderInfo | None
) -> tuple[SchedulerStatus, ...]:
    statuses = [
        SchedulerStatus(
            record.scheduler_id,
            _parse_optional_address(record.address),
            record.version,
            leader is not None and leader.scheduler_id == record.scheduler_id,
        )
        for record in state.snapshot.schedulers.values()
    ]
    if leader is not None and all(
        status.scheduler_id != leader.scheduler_id for status in statuses
    ):
        statuses.append(SchedulerStatus(leader.scheduler_id, leader.address, leader.version, True))
    statuses.sort(key=lambda status: str(status.address))
    return tuple(statuses[:STATUS_SERVERS_MAX])


def _parse_optional_address(text: str) -> HostPort | None:
    return parse_host_port(text) if text else None


def _matching_tasks(
    state: ClusterState, request: cluster_pb2.ListTasksRequest
) -> Iterator[AssignedTask | SlotKey | Task]:
    """Yield tasks, slots without one and history, one by one: a page takes as many as it needs."""
    if request.project:
        find_project(state.snapshot, request.project)
    keys, wanted = state.service_keys(request.project), frozenset(request.services)
    if request.project:
        for name in sorted(wanted - {key.service for key in keys}):
            find_service(state.snapshot, request.project, name)
    node_id = find_node(state.snapshot, request.node).node_id if request.node else None
    for key in keys:
        if wanted and key.service not in wanted:
            continue
        items: list[AssignedTask | SlotKey | Task] = [
            *state.slots_of(key, with_ended=request.with_ended)
        ]
        if request.with_history:
            items = sorted((*items, *task_history(state, key)), key=_slot_of)
        for item in items:
            if node_id is None or (not isinstance(item, SlotKey) and item.node_id == node_id):
                yield item


def _slot_of(item: AssignedTask | SlotKey | Task) -> SlotKey:
    if isinstance(item, SlotKey):
        return item
    return item.slot if isinstance(item, Task) else item.task.slot


def _matching_events(
    state: ClusterState, request: cluster_pb2.ListEventsRequest
) -> Iterator[Event]:
    try:
        kinds = {EventKind(number) for number in request.kinds if number}
        level_min = EventLevel(request.level_min or EventLevel.INFO.value)
    except ValueError as error:
        raise InvalidRequest(f"{error}: not known to this version of dray") from error
    subjects = _subject_filter(state, request)
    # Clients read one page, which other projects' events must not fill.
    tenant = find_tenant_scope(state.snapshot, request.header.caller)
    for event in events_newest_first(state.snapshot.events):
        is_wanted = (
            (not kinds or event.kind in kinds)
            and event.level.value >= level_min.value
            and (not request.HasField("since_unix_s") or event.unix_s >= request.since_unix_s)
            and (subjects is None or subjects(event.subject))
            and (tenant is None or tenant.has_event(event.kind, event.subject))
        )
        if is_wanted:
            yield event


def _subject_filter(
    state: ClusterState, request: cluster_pb2.ListEventsRequest
) -> Callable[[str], bool] | None:
    """Return a predicate for the requested event subjects; None: all."""
    if request.node:
        name = find_node(state.snapshot, request.node).name
        return lambda subject: subject == f"node {name}"
    if request.service and not request.project:
        raise InvalidRequest("a service needs its project", context={"field": "project"})
    if request.service:
        prefix = f"{request.project}/{request.service}"
        return lambda subject: subject == prefix or subject.startswith(f"{prefix}.")
    if request.project:
        project = request.project
        return lambda subject: subject == project or subject.startswith(f"{project}/")
    return None
