"""Handles the RPCs that report the cluster's identity, health and events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from dray.addresses import HostPort, parse_host_port
from dray.api.v1 import cluster_pb2
from dray.convert import WIRE_MINOR
from dray.errors import InvalidRequest
from dray.model import Event, EventKind, EventLevel
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.task_rights import decide_engine_access
from dray.scheduler.access.core.visibility import TenantScope, find_tenant_scope
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Rpc
from dray.scheduler.features.cluster.core.problems import describe_skipped
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.etcd_servers import etcd_statuses
from dray.scheduler.state.core.ingress.status import certificate_warnings, format_time
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.events import events_newest_first, find_complete_since
from dray.scheduler.store.interface import StoreStatus
from dray.views import (
    GetClusterInfoResponse,
    GetStatusResponse,
    LeaderStatus,
    ListEventsResponse,
    SchedulerStatus,
    SlotStateCount,
)

UNCACHED_COUNT_TASKS_MAX: Final = 10_000  # tasks that are counted again for every status: 50 ms
COUNT_CACHE_TTL_S: Final = 5.0  # how old the counts of more tasks may be: 2,000,000 take seconds
PROBLEMS_MAX: Final = 100  # in a status
STATUS_SERVERS_MAX: Final = 16  # schedulers, and servers of etcd, in a status


class StatusHandlers(Handlers):
    """The RPCs of `dray status` and `dray events`."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._slot_count_lock = asyncio.Lock()
        self._cached_slot_counts: tuple[float, bool, tuple[SlotStateCount, ...]] | None = None

    @Rpc("GetClusterInfo", Right.MEMBER, rules=Rule.TASK_READ)
    async def get_cluster_info(self, request: cluster_pb2.GetClusterInfoRequest) -> HandlerResult:
        """Return the cluster record and this scheduler's version."""
        state = self._states.current()
        version = self._environment.version
        return HandlerResult(
            GetClusterInfoResponse(
                cluster=state.snapshot.cluster,
                version=version,
                wire_minor=WIRE_MINOR,
                engine_access=decide_engine_access(CURRENT_CALL.get().caller),
                caller_address=CURRENT_CALL.get().address,
            ),
            state,
        )

    async def get_status(
        self, request: cluster_pb2.GetStatusRequest, store: StoreStatus | None = None
    ) -> HandlerResult:
        """Return the health of the cluster; the alerts serve this RPC, and add their diagnosis."""
        store = store or await self._environment.store_status()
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
            relayed_transfers=tuple(islice(self._describe_detours(state), PROBLEMS_MAX)),
        )
        return HandlerResult(reply, state)

    def _describe_detours(self, state: ClusterState) -> Iterator[str]:
        nodes = state.snapshot.nodes
        for detour in self._environment.transfers.list_detours() if state.leader_state else ():
            if (source := nodes.get(detour.source)) and (target := nodes.get(detour.target)):
                yield f"{source.name} sends to {target.name} through the leader: {detour.reason}"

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

    @Rpc("ListEvents", Right.READ)
    async def list_events(self, request: cluster_pb2.ListEventsRequest) -> HandlerResult:
        """Return events, newest first."""
        page = self._app.paginator.paginate(
            request, lambda state: list(_matching_events(state, request))
        )
        reply = ListEventsResponse(events=page.items, next_page_token=page.next_token)
        return HandlerResult(reply, page.state, _warn_of_dropped_events(page.state, request))


def _warn_of_dropped_events(
    state: ClusterState, request: cluster_pb2.ListEventsRequest
) -> tuple[str, ...]:
    """Keep a past range without events from looking like a quiet one."""
    if not request.HasField("until_unix_s"):
        return ()
    since_unix_s = find_complete_since(events_newest_first(state.snapshot.events))
    if request.since_unix_s >= since_unix_s:
        return ()
    return (f"not all events from before {format_time(since_unix_s)} are still kept",)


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
            and (not request.HasField("until_unix_s") or event.unix_s <= request.until_unix_s)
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
        name, events = request.node, events_newest_first(state.snapshot.events)
        if all(event.subject != f"node {name}" for event in events):  # they outlive their node
            name = find_node(state.snapshot, name).name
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
