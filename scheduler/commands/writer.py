"""Takes every write of the API from its draft to its response.

A pure function drafts a transaction from the newest snapshot, and `Committer` stores it with its
response. With `dry_run`, the leader's plan for the draft replaces the commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias, cast

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, types_pb2
from dray.cluster.database_losses import describe_database_loss
from dray.cluster.migrations import may_be_working
from dray.convert import from_proto
from dray.errors import (
    DrayError,
    InvalidRequest,
)
from dray.model import (
    ServiceKey,
    ServiceRecord,
    StoreRevision,
)
from dray.names import ID_BYTES, RequestId, TaskId, id_text
from dray.scheduler.commands.commit import Committer, WriteIntent, WriteOutcome
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.preview import DryRunPlanner
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.planning.reconcile.data.layer_databases import list_database_losses
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.lookup import project_of_request
from dray.scheduler.state.core.outcomes import observed_outcome
from dray.scheduler.state.environment import HandlerResult, SchedulerEnvironment, StateProvider
from dray.scheduler.state.peers import Peers
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ListTasksResponse

_INLINE_QUOTA_SERVICES_MAX: Final = 10_000  # summed on the event loop, in about 10 ms
_DRY_RUN_ACTIONS_MAX: Final = 10_000  # of a reply to a dry run
_READ_YOUR_WRITE_TIMEOUT_S: Final = 2.0  # wait for the mirror to show a write
DraftMaker: TypeAlias = Callable[[Snapshot, WriteContext], Draft]

STOP_GRACE_S_MAX: Final = 86_400
LEADER_QUERY_TIMEOUT_S: Final = 1.0  # added to a write while the leader hangs
PROJECT_TASKS_MAX: Final = 500  # of a project: one page, decoded on the event loop
_REVISION_CREATING_REQUESTS: Final = (
    cluster_pb2.ApplyProjectRequest,
    cluster_pb2.RestartServicesRequest,
    cluster_pb2.RevertProjectRequest,
    cluster_pb2.RevertServiceRequest,
    cluster_pb2.ScaleServicesRequest,
)


class Writer:
    """Commits or previews the drafts of one scheduler."""

    def __init__(
        self,
        environment: SchedulerEnvironment,
        states: StateProvider,
        previews: DryRunPlanner,
        peers: Peers,
    ) -> None:
        self._environment = environment
        self._states = states
        self._previews = previews
        self._peers = peers
        self._committer = Committer(
            environment.store, environment.mirror, clock=environment.clock, ids=environment.ids
        )

    async def commit_or_dry_run(
        self,
        request: Any,
        draft_of: DraftMaker,
        *,
        intent: WriteIntent | None = None,
        is_large: bool = False,
    ) -> HandlerResult:
        """Draft a write, commit it exactly once, and return the result; or preview it.

        Args:
            request: The call, with its `write` options.
            intent: What makes the call one that may be repeated; None: the request as it is.
            is_large: Draft in a thread: the event loop also answers nodes' pings.
        """
        state = await with_leader_reports(self._peers, self._states.current(), request)
        call = self.build_context(request, state)

        def draft(snapshot: Snapshot) -> Draft:
            return draft_of(snapshot, call)

        is_large = is_large or self._is_quota_check_slow(call.user)
        if request.write.dry_run:
            return await self._dry_run(draft, is_large=is_large)
        intent = intent or WriteIntent.from_request(call.request_id, request)
        return await self._build_result(
            await self._committer.write(intent, draft, is_large=is_large)
        )

    async def find_result(self, intent: WriteIntent) -> HandlerResult | None:
        """Return the result of the same call, if it was committed before."""
        outcome = await self._committer.find_earlier_outcome(intent)
        return None if outcome is None else await self._build_result(outcome)

    def build_context(self, request: Any, state: ClusterState) -> WriteContext:
        """Return the context that a write is drafted with."""
        options = request.write
        if_revision = options.if_revision if options.HasField("if_revision") else None
        if not 0 <= options.stop_grace_s <= STOP_GRACE_S_MAX:
            raise InvalidRequest(
                f"the time to stop must be from 0 to {STOP_GRACE_S_MAX} s",
                context={"field": "write.stop_grace_s"},
            )

        def in_use(key: ServiceKey) -> set[int]:
            return {
                assigned.task.service_revision
                for assigned in state.task_index.tasks_of_service(key)
            }

        def is_working(record: ServiceRecord) -> bool:
            tasks = state.tasks_of(ServiceKey(record.project, record.spec.name))
            return any(map(may_be_working, tasks))

        now_unix_s = self._environment.clock.unix_s()
        by = parse_user_name(request.header.caller)
        for_task = request.header.for_task
        return WriteContext(
            request_id_of(options),
            now_unix_s,
            if_revision,
            in_use,
            by,
            state.has_service_failed,
            partial(observed_outcome, state),
            task_id=TaskId(id_text(for_task)) if len(for_task) == ID_BYTES else None,
            stop_grace_s=options.stop_grace_s if options.HasField("stop_grace_s") else None,
            has_service_ended=state.has_service_ended,
            has_ended_replica=state.has_ended_replica,
            is_service_working=is_working,
        )

    async def _dry_run(
        self, draft_of: Callable[[Snapshot], Draft], *, is_large: bool
    ) -> HandlerResult:
        """Return the response of a dry run, with the actions that the leader would take."""
        state = self._states.current()
        draft = (
            await asyncio.to_thread(draft_of, state.snapshot)
            if is_large
            else draft_of(state.snapshot)
        )
        after = dataclasses.replace(state, snapshot=draft.snapshot_after)
        fields = {field.name for field in dataclasses.fields(draft.reply)}
        nodes = state.leader_state.observed.nodes if state.leader_state else {}
        losses = list_database_losses(state.snapshot, draft.snapshot_after, nodes)
        warnings = tuple(map(describe_database_loss, losses))
        updates: dict[str, Any] = {"database_losses": losses} if "database_losses" in fields else {}
        if "actions" not in fields:
            return HandlerResult(dataclasses.replace(draft.reply, **updates), after, warnings)
        planned = await self._previews.preview_plan(
            state.leader_state, draft.snapshot_after, project=draft.project
        )
        updates["actions"] = planned.actions[:_DRY_RUN_ACTIONS_MAX]
        if "unplaced" in fields:
            updates["unplaced"] = planned.unplaced[:_DRY_RUN_ACTIONS_MAX]
        warnings = (*warnings, *planned.warnings)
        if (more := len(planned.actions) - _DRY_RUN_ACTIONS_MAX) > 0:
            warnings = (f"{more} further tasks would change, which are not listed", *warnings)
        return HandlerResult(dataclasses.replace(draft.reply, **updates), after, warnings)

    async def _build_result(self, outcome: WriteOutcome) -> HandlerResult:
        """Return the reply of a write that was made now or, with `is_repeated`, before."""
        self._peers.note_write(outcome.revision)
        await self.wait_for_mirror(outcome.revision)
        fields = {field.name for field in dataclasses.fields(outcome.reply)}
        updates: dict[str, Any] = {}
        if "revision" in fields and not outcome.reply.revision:
            updates["revision"] = outcome.revision
        if "is_repeated" in fields:
            updates["is_repeated"] = outcome.is_replayed
        return HandlerResult(dataclasses.replace(outcome.reply, **updates), self._states.current())

    async def wait_for_mirror(self, revision: StoreRevision) -> None:
        """Wait a moment until this scheduler's mirror shows a write, so that reads after it do."""
        try:
            async with asyncio.timeout(_READ_YOUR_WRITE_TIMEOUT_S):
                await self._environment.mirror.wait_revision(revision)
        except TimeoutError:
            return

    def _is_quota_check_slow(self, name: str) -> bool:
        """Return whether comparing a user's quota with what is used takes long."""
        snapshot = self._environment.mirror.snapshot
        user = snapshot.users.get(name)
        has_quota = user is not None and user.quota is not None
        return has_quota and len(snapshot.services) > _INLINE_QUOTA_SERVICES_MAX


def request_id_of(options: types_pb2.WriteOptions) -> RequestId:
    """Return the id of a call that may be repeated.

    Raises:
        InvalidRequest: It has none.
    """
    if len(options.request_id) != ID_BYTES:
        raise InvalidRequest(
            "write.request_id must have 16 bytes, and be new for every change",
            context={"field": "write.request_id"},
        )
    return RequestId(id_text(options.request_id))


async def with_leader_reports(peers: Peers, state: ClusterState, request: Any) -> ClusterState:
    """Return `state` with the reports of the request's project, if the write needs them.

    A write records whether the revision that it replaces has served, and an apply reruns what has
    exited. Both depend on reports that only the leader has. If it does not respond in time, the
    write proceeds on stored state alone.
    """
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
    with contextlib.suppress(DrayError):  # writes must work without a leader
        message = await peers.call_leader("ListTasks", query, LEADER_QUERY_TIMEOUT_S)
        response = from_proto(message, ListTasksResponse)
        if response.header.is_observed and not response.next_page_token:
            reports = (task.observed for task in response.tasks if task.observed is not None)
            # Their dates are the planner time of a state whose clock has no offset.
            attempts = {report.task_id: cast("ObservedAttempt", report) for report in reports}
            return replace(state, leader_state=LeaderState(ObservedState(attempts=attempts)))
    return state
