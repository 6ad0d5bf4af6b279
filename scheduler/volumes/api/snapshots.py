"""Serves the RPCs that use snapshots of replicated volumes: forks, and reverts with data."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume
from dray.convert import from_proto
from dray.errors import DrayError, FailedPrecondition, NotLeader, PermissionDenied
from dray.model import EventKind, EventLevel
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.api.calls import RpcMiddleware, UnaryRpc
from dray.scheduler.api.context import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.api.core.events import EventDraft
from dray.scheduler.api.streams.relayed import StreamHandlers
from dray.scheduler.api.writes.commit import WriteIntent
from dray.scheduler.api.writes.core.draft import Draft, WriteContext
from dray.scheduler.api.writes.core.ownership.names import NameOwnership
from dray.scheduler.api.writes.handlers import WriteHandlers, request_id_of
from dray.scheduler.planning.reconcile.data.copies import pinned_node_name
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.volumes import releases
from dray.scheduler.volumes.api.backups import find_permitted_volume
from dray.scheduler.volumes.api.replication import ReplicationService
from dray.scheduler.volumes.api.streaming import Emit, StreamedOperation, build_stream_handler
from dray.scheduler.volumes.core.forks import ForkPlan, draft_fork_pin, plan_fork
from dray.scheduler.volumes.core.groups import VolumeGroup
from dray.scheduler.volumes.core.releases import (
    FORK_PREFIX,
    draft_data_revert,
    list_project_groups,
)
from dray.scheduler.volumes.operations import Operations
from dray.scheduler.volumes.term import Term
from dray.views import ForkVolumeResponse, ResponseHeader, SnapshotProjectResponse

__all__ = ["VolumeSnapshotService"]

_SNAPSHOT_CALL_TIMEOUT_S: Final = releases.SNAPSHOT_TIMEOUT_S + releases.FOLLOW_UP_TIMEOUT_S + 1.0
_PRUNE_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2
_FORK_SUFFIX: Final = "before-fork"


class VolumeSnapshotService:
    """One scheduler's API for the snapshots of replicated volumes.

    Attributes:
        unary_rpcs: Its unary calls.
        stream_handlers: Its streaming calls, by method.
    """

    def __init__(
        self,
        environment: ApiEnvironment,
        states: StateProvider,
        calls: RpcMiddleware,
        writes: WriteHandlers,
        streams: StreamHandlers,
        replication: ReplicationService,
    ) -> None:
        """Build the handlers."""
        self._environment = environment
        self._states = states
        self._middleware = calls
        self._writes = writes
        self._replication = replication
        self.unary_rpcs = (
            UnaryRpc(
                "SnapshotProject",
                self._snapshot,
                needs_leader=True,
                forward_timeout_s=_SNAPSHOT_CALL_TIMEOUT_S,
            ),
        )
        operations: dict[str, StreamedOperation] = {
            "ForkVolume": self._fork,
            "RevertProjectData": self._revert,
        }
        self.stream_handlers: dict[str, Callable[..., Any]] = {
            method: build_stream_handler(environment, streams, method, operation)
            for method, operation in operations.items()
        }

    def _require_operations(self) -> Operations:
        if (operations := self._replication.operations) is None:
            raise NotLeader("this scheduler is no longer the leader", hint="try again")
        return operations

    # ---- snapshots before deployments

    async def request_snapshot(
        self, request: cluster_pb2.SnapshotProjectRequest
    ) -> SnapshotProjectResponse:
        """Have the leader take a snapshot for an authorized apply; a failure is returned."""
        try:
            if self._environment.remote_leader() is None:
                term = self._require_operations().term
                return await releases.snapshot_project(term, request.project)
            message = await self._middleware.call_leader(
                "SnapshotProject", request, _SNAPSHOT_CALL_TIMEOUT_S
            )
            return from_proto(message, SnapshotProjectResponse)
        except DrayError as error:
            return SnapshotProjectResponse(problem=error.message)

    async def _snapshot(self, request: cluster_pb2.SnapshotProjectRequest) -> HandlerResult:
        project, term = check_project_name(request.project), self._require_operations().term
        return HandlerResult(await releases.snapshot_project(term, project), self._states.current())

    # ---- reverts

    async def _revert(self, request: cluster_pb2.RevertProjectDataRequest, emit: Emit) -> None:
        operations, project = self._require_operations(), check_project_name(request.project)
        term, kept = operations.term, list[str]()
        result = await self._find_earlier_result(request) or await self._store_revert(
            operations, request
        )
        emit(result.reply)
        if request.write.dry_run:
            return
        try:
            await self._environment.mirror.wait_revision(result.reply.revision)
            while groups := _list_reverting_groups(term, project):
                if operations.activity_of(groups[0]):  # the loop was first
                    await term.clock.sleep(_POLL_INTERVAL_S)
                    continue
                with operations.claim(groups[0], "reverting its data"):
                    kept += await releases.finish_revert(term, groups[0])
        except DrayError as error:
            error.message = f"the revert is stored, but its data is not in place: {error.message}"
            error.hint = (
                "the leader keeps trying, and the services wait for it; "
                f"see `dray volume ls -p {project}`"
            )
            raise
        emit(replace(result.reply, kept_volumes=tuple(kept), is_finished=True))

    async def _store_revert(
        self, operations: Operations, request: cluster_pb2.RevertProjectDataRequest
    ) -> HandlerResult:
        term, project = operations.term, request.project
        view = term.view()
        groups = list_project_groups(term.list_groups(view.snapshot), project)
        ownership = NameOwnership(view.snapshot, project, parse_user_name(request.header.caller))
        for volume in (volume for group in groups for volume in group.volumes):
            ownership.check_volume_write(volume.pin.volume)
            if volume.pin.is_reverting:
                raise FailedPrecondition(
                    f"the data of {volume.display_name} is being reverted already",
                    hint=f"the leader finishes that; see `dray volume ls -p {project}`",
                )
        with contextlib.ExitStack() as claims:
            for group in groups:
                claims.enter_context(operations.claim(group, "reverting its data"))
            reports = await releases.inspect_groups(term, groups)

            def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
                made = draft_data_revert(replace(view, snapshot=snapshot), project, reports, call)
                if request.snapshot_id not in ("", made.reply.snapshot_id):
                    raise FailedPrecondition(
                        f"project {project} was deployed again meanwhile",
                        hint="nothing was changed; run the command again",
                    )
                return made

            return await self._writes.commit_or_dry_run(request, draft, is_large=True)

    async def _find_earlier_result(self, request: Any) -> HandlerResult | None:
        if request.write.dry_run:
            return None
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        return await self._writes.find_result(intent)

    # ---- forks

    async def _fork(self, request: cluster_pb2.ForkVolumeRequest, emit: Emit) -> None:
        operations = self._require_operations()
        if earlier := await self._find_earlier_result(request):
            emit(earlier.reply)
            return
        term, user = operations.term, parse_user_name(request.header.caller)
        view = term.view()
        snapshot, source_project = view.snapshot, request.source_project
        if user and (
            user not in snapshot.users or not may_change(snapshot.users[user], source_project)
        ):
            raise PermissionDenied(f"{user} may not read the volumes of {source_project[:100]}")
        source = find_permitted_volume(snapshot, user, source_project, request.source_volume)
        target = find_permitted_volume(snapshot, user, request.project, request.volume)
        plan = plan_fork(view, source, target, is_tenant=find_tenant(snapshot, user) is not None)
        reply = ForkVolumeResponse(
            node=view.name_of(plan.source.pin.node_id),
            previous_node=pinned_node_name(snapshot, target.pin) if target.pin else "",
        )
        if request.write.dry_run:
            emit(replace(reply, header=ResponseHeader(warnings=plan.warnings)))
            return
        with operations.claim(plan.group, "forking") if plan.group else contextlib.nullcontext():
            # A closed stream must not leave the fork without its pin, or its snapshot behind.
            work = asyncio.create_task(self._make_fork(term, request, plan, reply), name="fork")
            try:
                reply = await asyncio.shield(work)
            finally:
                await asyncio.gather(work, return_exceptions=True)
        emit(reply)

    async def _make_fork(
        self,
        term: Term,
        request: cluster_pb2.ForkVolumeRequest,
        plan: ForkPlan,
        reply: ForkVolumeResponse,
    ) -> ForkVolumeResponse:
        source, node_id, project = plan.source, plan.source.pin.node_id, plan.key.project
        snapshot_id = FORK_PREFIX + self._environment.random_bytes(8).hex()
        take = ReplicaCommand(ReplicaAction.SNAPSHOT, (source.for_node,), snapshot_id)
        clone = ReplicaCommand(
            ReplicaAction.CLONE,
            (ReplicaVolume(project, plan.spec, snapshot_id),),
            snapshot_id,
            source=source.pin.volume,
            suffix=_FORK_SUFFIX,
            always_keeps=True,
        )
        try:
            await term.execute(node_id, take)
            report = await term.execute(node_id, clone, None)  # plain data is copied into the pool
            reply = replace(
                reply, kept_volumes=tuple(f"{project}/{key}" for key in report.kept_volumes)
            )
            view = term.view()

            def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
                now = replace(view, snapshot=snapshot)
                return draft_fork_pin(now, plan, snapshot_id, reply, call)

            await self._writes.commit_or_dry_run(request, draft)
        except DrayError as error:
            error.hint = error.hint or "no data was deleted; run the command again"
            raise
        finally:
            prune = ReplicaCommand(ReplicaAction.PRUNE, take.volumes, remove_ids=(snapshot_id,))
            with contextlib.suppress(DrayError):  # a later deployment removes it
                await term.execute(node_id, prune, _PRUNE_TIMEOUT_S)
        name, by = f"{project}/{plan.spec.key}", parse_user_name(request.header.caller)
        text = f"volume {name} on {reply.node} is a fork of {source.display_name} now"
        with contextlib.suppress(DrayError):
            await term.emit(
                [EventDraft(EventKind.VOLUME, EventLevel.INFO, name, text, "volume forked", by=by)]
            )
        return reply


def _list_reverting_groups(term: Term, project: str) -> list[VolumeGroup]:
    return [
        group
        for group in term.list_groups(term.view().snapshot)
        if any(v.pin.project == project and v.pin.is_reverting for v in group.volumes)
    ]
