"""Handles the `Wait` RPC: streams the progress of a write until it has an outcome."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.convert import from_proto, to_proto
from dray.errors import DrayError, InvalidRequest, NotLeader, Unimplemented
from dray.model import StoreRevision
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.features.alerts.feature import AlertService
from dray.scheduler.features.projects.explain import ExplainHandler
from dray.scheduler.features.volumes.handlers.moves import ReplicationHandlers
from dray.scheduler.features.waits.core import endings
from dray.scheduler.features.waits.core.stops import NODES_MAX
from dray.scheduler.features.waits.core.wait import LINES_MAX, Wait
from dray.scheduler.features.waits.old_leader import call_leader, fetch_state
from dray.scheduler.features.waits.protection import check_protection
from dray.scheduler.state.core.interfaces import LeaderInfo
from dray.scheduler.state.environment import HandlerResult
from dray.views import (
    ExplainServiceResponse,
    ReplicatedVolume,
    WaitGoal,
    WaitOutcome,
    WaitPosition,
    WaitQuery,
    WaitResponse,
    WaitResult,
    WriteKind,
)

TIMEOUT_S_MAX: Final = 366 * 86_400.0
CHANGES_MAX: Final = 50_000  # a write may replace all 10,000 services of a project, and end runs
HEARTBEAT_INTERVAL_S: Final = 5.0
EXPLAIN_TIMEOUT_S: Final = 5.0  # short: the user has already waited out the command's timeout
SERVICES_SHOWN_MAX: Final = 3  # they fit a terminal, and the first is usually the cause
LOG_TAIL_LINES: Final = 5
_ADDRESSES_MAX: Final = 1_000
_TICK_S: Final = 1.0  # time alone ends a monitor period, or makes a reason worth showing
_PAUSE_MIN_S: Final = 0.01  # changes that come together are judged together
_THROTTLE_FACTOR: Final = 4.0  # a wait pauses for so many times as long as judging takes
_INLINE_SERVICES_MAX: Final = 200  # judged on the event loop, in about 20 ms
_OUTCOMES_OF_LATER_WRITES: Final = (WaitOutcome.REPLACED, WaitOutcome.STOPPED, WaitOutcome.REMOVED)


class WaitHandler(Handlers):
    """The waits of one scheduler. They keep nothing that a client cannot bring to another."""

    @Rpc("Wait", Right.READ, Routing.LOCAL)
    async def wait(self, request: cluster_pb2.WaitRequest) -> AsyncIterator[Any]:
        """Stream a wait's progress, and then its result; the leader's, if there is one."""
        query, position = _parse(request)
        leader = None if request.header.forwarded_by else self._environment.remote_leader()
        old_leader = None
        if leader is not None:
            try:
                async for response in self._app.peers.stream_from_leader("Wait", request, leader):
                    yield response
            except Unimplemented:
                old_leader = leader
            except DrayError as error:
                if query.goal is not WaitGoal.STORED or not error.retryable:
                    raise
            else:
                return
        await self._states.update_index()
        if query.goal is WaitGoal.STORED:
            await self._writer.wait_for_mirror(StoreRevision(query.revision))
        wait = Wait(query, position, self._environment.clock.monotonic_s())
        async for response in self._follow(query, wait, old_leader):
            if (result := response.result) is not None:
                result = await self._complete(request, query, wait, result, old_leader)
            header = self._build_header(is_observed=self._environment.is_leader)
            yield to_proto(
                replace(response, header=header, result=result), cluster_pb2.WaitResponse
            )

    async def _follow(
        self, query: WaitQuery, wait: Wait, old_leader: LeaderInfo | None
    ) -> AsyncIterator[WaitResponse]:
        clock, last, sent_s = self._environment.clock, None, 0.0
        while True:
            state, start_s = self._states.current(), clock.monotonic_s()
            if old_leader is not None and old_leader == self._environment.remote_leader():
                state = await fetch_state(self._app, query.project)
            if state.leader_state is None and query.goal is not WaitGoal.STORED:
                raise NotLeader("no leader is connected to the nodes", hint="see `dray status`")
            observe = partial(wait.observe, now_s=start_s)
            # Any of the stored services may be a dependency of an awaited one.
            if max(len(query.changes), len(state.snapshot.services)) > _INLINE_SERVICES_MAX:
                response = await asyncio.to_thread(observe, state)
            else:
                response = await self._states.run_in_thread_if_large(state, observe)
            busy_s = clock.monotonic_s() - start_s
            assert response.position is not None
            news = (response.activity, response.position.unconfirmed)
            is_due = news != last or start_s - sent_s >= HEARTBEAT_INTERVAL_S
            if response.services or response.progress_lines or is_due:
                last, sent_s = news, start_s
                for part in _split(response):
                    yield part
            if response.result is not None:
                yield WaitResponse(position=response.position, result=response.result)
                return
            pause_s = min(_PAUSE_MIN_S + _THROTTLE_FACTOR * busy_s, HEARTBEAT_INTERVAL_S)
            ends = (item.watched_until_unix_s for item in wait.tracker.services.values())
            due = (end - state.now_unix_s for end in ends if end)
            timeout_s = min(_TICK_S, response.position.remaining_s, *due)
            await self._states.wait_for_change(
                replace(state, leader_state=None) if old_leader else state, timeout_s
            )
            await clock.sleep(pause_s)

    async def _complete(
        self,
        request: cluster_pb2.WaitRequest,
        query: WaitQuery,
        wait: Wait,
        result: WaitResult,
        old_leader: LeaderInfo | None,
    ) -> WaitResult:
        """Add the causes of a failure, or the addresses and the gaps of a deployment."""

        async def ask(handler: Callable[[Any], Awaitable[HandlerResult]], call: Any) -> Any:
            call.header.CopyFrom(request.header)
            return await call_leader(self._app, call) if old_leader else (await handler(call)).reply

        async def explain(service: str) -> Any:
            call = cluster_pb2.ExplainServiceRequest(
                project=query.project, service=service, log_lines_max=LOG_TAIL_LINES
            )
            with contextlib.suppress(DrayError, TimeoutError):  # the failure is reported anyway
                async with asyncio.timeout(EXPLAIN_TIMEOUT_S):
                    return await ask(self._app.get(ExplainHandler).explain_service, call)
            return ExplainServiceResponse()

        if result.outcome is not WaitOutcome.CONVERGED:
            has_own_cause = result.outcome in _OUTCOMES_OF_LATER_WRITES
            names = [] if has_own_cause else wait.tracker.unconverged_services()
            found = await asyncio.gather(*map(explain, names[:SERVICES_SHOWN_MAX]))
            problems, tail = endings.list_main_problems(found), endings.format_log_tails(found)
            return replace(result, problems=tuple(problems), log_tail=tuple(tail))
        if not wait.is_deployment:
            return result
        project = endings.select_deployed(self._states.current(), query)
        is_running = query.goal not in (WaitGoal.STARTED, WaitGoal.STORED)
        is_running &= query.kind is WriteKind.DEPLOYMENT

        async def list_volumes() -> Sequence[ReplicatedVolume]:
            call = cluster_pb2.ListReplicatedVolumesRequest(project=query.project)
            return tuple(
                (await ask(self._app.get(ReplicationHandlers).list_replicated, call)).volumes
            )

        clock = self._environment.clock
        warnings = await check_protection(list_volumes, project, clock, wait=is_running)
        if is_running and any(map(endings.is_exposed, project.services)):
            call = cluster_pb2.ListProblemsRequest(project=query.project, with_diagnosis=True)
            listed = await ask(self._app.get(AlertService).serve_problems, call)
            warnings += endings.list_port_warnings(listed.diagnosis, project)
        addresses = await self._states.run_in_thread_if_large(
            await fetch_state(self._app, query.project) if old_leader else self._states.current(),
            lambda state: tuple(islice(endings.list_addresses(state, project), _ADDRESSES_MAX)),
        )
        warnings = [*result.warnings, *warnings][:LINES_MAX]
        return replace(result, warnings=tuple(warnings), addresses=addresses)


def _parse(request: cluster_pb2.WaitRequest) -> tuple[WaitQuery, WaitPosition]:
    if len(request.query.changes) > CHANGES_MAX or len(request.position.unconfirmed) > NODES_MAX:
        raise InvalidRequest(
            f"a wait may name at most {CHANGES_MAX} services and {NODES_MAX} nodes"
        )
    query = from_proto(request.query, WaitQuery, name="query")
    position = from_proto(request.position, WaitPosition, name="position")
    check_project_name(query.project)
    if not (0 <= (query.timeout_s or 0) <= TIMEOUT_S_MAX and position.waited_s >= 0):
        raise InvalidRequest(
            f"the timeout must be from 0 to {TIMEOUT_S_MAX:.0f} s",
            context={"field": "query.timeout_s"},
        )
    return query, position


def _split(response: WaitResponse) -> Iterator[WaitResponse]:
    """Yield the progress of a response in parts that fit a message."""
    for start in range(0, max(len(response.services), len(response.progress_lines), 1), LINES_MAX):
        part = slice(start, start + LINES_MAX)
        services, lines = response.services[part], response.progress_lines[part]
        yield replace(response, services=services, progress_lines=lines, result=None)


WAITS: Final = Feature(handlers=(WaitHandler,))
