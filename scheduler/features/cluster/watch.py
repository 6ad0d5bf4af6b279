"""Handles the `Watch` RPC: streams the current cluster objects, then every change.

Whenever the store or the leader's in-memory state changes, the objects are compared with those last
sent. So a slow reader gets the newest state, no queue grows, and nothing is lost. A resumed watch
continues if nothing was written since; otherwise the client is told to discard its state
(`is_reset`) and gets everything again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.clock import Clock
from dray.convert import to_proto
from dray.convert.wire import PROJECT_CHUNK_BYTES
from dray.errors import DrayError, InvalidRequest, Unavailable
from dray.model import ServiceKey, ServiceRecord
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.state.core.cluster import ClusterState, estimate_ports_bytes
from dray.scheduler.state.environment import StateProvider, response_header
from dray.scheduler.store.core.events import events_newest_first
from dray.scheduler.store.core.shared_environments import (
    environment_bytes,
    environment_of,
    with_environment,
)
from dray.views import (
    Node,
    ObjectChange,
    Project,
    Service,
    Task,
    WatchKind,
    WatchResponse,
)

HEARTBEAT_INTERVAL_S: Final = 10.0  # a reply reports the stream's revision at least this often
CHANGES_PER_RESPONSE_MAX: Final = 1_000  # of one reply
_DEBOUNCE_S: Final = 0.005  # changes that come together are sent together
_RESPONSE_INTERVAL_MIN_S: Final = 0.01
_USAGE_INTERVAL_S: Final = 5.0
_CONVERGENCE_POLL_INTERVAL_S: Final = 0.5
_INLINE_SERVICES_MAX: Final = 200  # services that are read without a thread, in about 20 ms
_THROTTLE_FACTOR: Final = 4.0  # a watch pauses for so many times as long as reading takes
_ObjectKey = tuple[Any, ...]


class WatchHandler(Handlers):
    """The watches of one scheduler."""

    @Rpc("Watch", Right.READ, Routing.FOLLOW_LEADER)
    async def watch(self, request: Any) -> AsyncIterator[Any]:
        """Stream objects as they are and then every change."""
        async for response in self._watch_locally(request, _parse_kinds(request)):
            yield to_proto(response, cluster_pb2.WatchResponse)

    async def _watch_locally(
        self, request: Any, kinds: frozenset[WatchKind]
    ) -> AsyncIterator[WatchResponse]:
        """Yield replies from this scheduler's own state until the leader changes."""
        await self._states.update_index()
        clock = self._environment.clock
        objects = _ObjectReader(self._states, clock, kinds, request)
        state = self._states.current()
        sent = await objects.read(state)
        is_reset = _needs_reset(state, request)
        for reply in self._batch_responses(state, [_as_change(value) for value in sent.values()]):
            yield replace(reply, is_reset=is_reset)
            is_reset = False
        yield WatchResponse(self._response_header(state), is_reset=is_reset, is_complete=True)
        was_observed = state.leader_state is not None
        while True:
            if not was_observed and self._environment.remote_leader() is not None:
                raise _leader_changed_error()  # only the leader knows what nodes report
            timeout_s = _USAGE_INTERVAL_S if request.with_usage else HEARTBEAT_INTERVAL_S
            timeout_s = min([timeout_s, *_list_convergence_waits_s(sent.values(), clock.unix_s())])
            await self._states.wait_for_change(state, timeout_s)
            await clock.sleep(max(_DEBOUNCE_S, objects.next_read_at_s - clock.monotonic_s()))
            state = self._states.current()
            if (state.leader_state is not None) != was_observed:
                raise _leader_changed_error()
            current = await objects.read(state)
            changes = list(_diff_objects(sent, current))
            sent = current
            if not changes:
                yield WatchResponse(self._response_header(state))
            for reply in self._batch_responses(state, changes):
                yield reply

    def _batch_responses(
        self, state: ClusterState, changes: list[ObjectChange]
    ) -> Iterator[WatchResponse]:
        """Return changes in replies; only the last says that everything up to it was sent."""
        header = self._response_header(state)
        part: list[ObjectChange] = []
        remaining_bytes = PROJECT_CHUNK_BYTES
        for change in changes:
            large_bytes = _estimate_change_bytes(change)
            if part and (len(part) == CHANGES_PER_RESPONSE_MAX or large_bytes > remaining_bytes):
                yield WatchResponse(header, changes=tuple(part))
                part, remaining_bytes = [], PROJECT_CHUNK_BYTES
            part.append(change)
            remaining_bytes -= large_bytes
        if part:
            yield WatchResponse(header, changes=tuple(part))

    def _response_header(self, state: ClusterState) -> Any:
        return response_header(
            self._environment, state.snapshot, is_observed=state.leader_state is not None
        )


class _ObjectReader:
    """Reads the objects of one watch, again and again.

    Attributes:
        next_read_at_s: The earliest time for the next read, so that watches of a large or busy
            project do not keep the leader busy.
    """

    def __init__(
        self, states: StateProvider, clock: Clock, kinds: frozenset[WatchKind], request: Any
    ) -> None:
        self.next_read_at_s = 0.0
        self._clock = clock
        self._states = states
        self._kinds = kinds
        self._request = request
        self._stripped_records: dict[ServiceKey, tuple[ServiceRecord, ServiceRecord]] = {}

    async def read(self, state: ClusterState) -> dict[_ObjectKey, Any]:
        """Return the watched objects by identity; those of many services are read in a thread."""
        start_s = self._clock.monotonic_s()
        if len(state.snapshot.services) <= _INLINE_SERVICES_MAX:
            objects = dict(self._watched_objects(state))
        else:
            objects = await asyncio.to_thread(lambda: dict(self._watched_objects(state)))
        end_s = self._clock.monotonic_s()
        throttle_s = min(_THROTTLE_FACTOR * (end_s - start_s), HEARTBEAT_INTERVAL_S / 2)
        self.next_read_at_s = end_s + _RESPONSE_INTERVAL_MIN_S + throttle_s
        return objects

    def _watched_objects(self, state: ClusterState) -> Iterator[tuple[_ObjectKey, Any]]:
        # A dashboard watches for months, and every run of a job is a new service.
        for removed in self._stripped_records.keys() - state.snapshot.services.keys():
            del self._stripped_records[removed]
        for key, value in _watched_objects(state, self._kinds, self._request):
            if isinstance(value, Service) and self._request.without_environment:
                yield key, replace(value, record=self._without_environment(value.record))
            else:
                yield key, value

    def _without_environment(self, record: ServiceRecord) -> ServiceRecord:
        """Return a revision without its environment: the same object for the same revision."""
        key = ServiceKey(record.project, record.spec.name)
        known = self._stripped_records.get(key)
        if known is None or known[0] is not record:
            known = self._stripped_records[key] = (record, with_environment(record, ()))
        return known[1]


def _leader_changed_error() -> DrayError:
    return Unavailable("another scheduler leads now", hint="watch again")


def _estimate_change_bytes(change: ObjectChange) -> int:
    """Return the bytes of a change's environment and ports, the parts that may be large."""
    if change.task is not None:
        return estimate_ports_bytes(change.task.ports)
    if change.service is None:
        return 0
    record = change.service.record
    return environment_bytes(environment_of(record)) + estimate_ports_bytes(record.spec.ports)


def _list_convergence_waits_s(values: Iterable[Any], now_unix_s: float) -> Iterator[float]:
    """Yield when to look again at each service whose tasks only have to run for long enough."""
    for value in values:
        if isinstance(value, Service) and value.watched_until_unix_s > 0:
            remaining_s = max(0.0, value.watched_until_unix_s - now_unix_s)
            yield min(remaining_s, _CONVERGENCE_POLL_INTERVAL_S)  # the clock may be set meanwhile


def _needs_reset(state: ClusterState, request: Any) -> bool:
    """Return whether a client that resumes must forget what it knows.

    It must unless nothing was written since: deletions are not kept.
    """
    if not request.HasField("after_revision"):
        return False
    snapshot = state.snapshot
    return (request.generation, request.after_revision) != (
        snapshot.cluster.generation,
        snapshot.revision,
    )


def _parse_kinds(request: Any) -> frozenset[WatchKind]:
    try:
        kinds = frozenset(WatchKind(number) for number in request.kinds)
    except ValueError as error:
        raise InvalidRequest(f"{error}: not known to this version of dray") from error
    if not kinds:
        raise InvalidRequest("a watch needs at least one kind", context={"field": "kinds"})
    return kinds


def _watched_objects(
    state: ClusterState, kinds: frozenset[WatchKind], request: Any
) -> Iterator[tuple[_ObjectKey, Any]]:
    """Yield the watched objects with their identity."""
    project = request.project
    snapshot = state.snapshot
    if WatchKind.PROJECT in kinds:
        for name in sorted(snapshot.projects):
            if not project or name == project:
                yield (WatchKind.PROJECT, name), state.project_view(name)
    if WatchKind.SERVICE in kinds:
        for key in sorted(snapshot.services):
            if not project or key.project == project:
                yield (WatchKind.SERVICE, key), state.service_view(snapshot.services[key])
    if WatchKind.TASK in kinds:
        for key in state.service_keys(project):
            for task in state.tasks_of(key, with_usage=request.with_usage):
                yield (WatchKind.TASK, task.slot, task.task_id), task
    if WatchKind.NODE in kinds:
        for record in sorted(snapshot.nodes.values(), key=lambda entry: entry.name):
            node = state.node_view(record)
            yield (
                (WatchKind.NODE, record.node_id),
                node if request.with_usage else replace(node, usage=None),
            )
    if WatchKind.EVENT in kinds:
        for event in reversed(events_newest_first(snapshot.events)):
            if not project or event.subject == project or event.subject.startswith(f"{project}/"):
                yield (WatchKind.EVENT, event.sequence), event


def _diff_objects(
    before: dict[_ObjectKey, Any], now: dict[_ObjectKey, Any]
) -> Iterator[ObjectChange]:
    """Yield new and changed objects, then deleted ones, but not events that left the ring."""
    for key, value in now.items():
        if before.get(key) != value:
            yield _as_change(value)
    for key, value in before.items():
        if key not in now and key[0] is not WatchKind.EVENT:
            yield _as_deletion(value)


def _as_change(value: Any) -> ObjectChange:
    match value:
        case Project():
            return ObjectChange(project=value)
        case Service():
            return ObjectChange(service=value)
        case Task():
            return ObjectChange(task=value)
        case Node():
            return ObjectChange(node=value)
        case _:
            return ObjectChange(event=value)


def _as_deletion(value: Any) -> ObjectChange:
    """Return the deletion of an object, with its last state."""
    return replace(_as_change(value), is_deleted=True)
