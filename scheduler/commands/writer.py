"""Handles the RPCs that change projects, services, nodes and cluster settings.

All follow one path: the request is parsed and validated; a pure function in `core` drafts a
transaction from the newest snapshot; `Committer` stores it with its response; the response is sent.
With `dry_run`, the leader's plan for the draft replaces the commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from dray.access.identity import Identity, IdentityKind, parse_user_name
from dray.api.v1 import cluster_pb2, types_pb2
from dray.convert import from_proto, refuse_unknown_fields
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.errors import (
    DrayError,
    InvalidRequest,
    NotFound,
    NotLeader,
    PermissionDenied,
    RevisionConflict,
)
from dray.model import (
    Availability,
    ConfigSpec,
    ContentRef,
    NodeCondition,
    ProjectSource,
    ProjectSpec,
    SecretSpec,
    ServiceKey,
    ServiceSpec,
    StoreRevision,
    Taint,
)
from dray.names import ID_BYTES, RequestId, TaskId, id_text
from dray.scheduler.api.calls import RpcMiddleware
from dray.scheduler.commands.commit import Committer, WriteIntent, WriteOutcome
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core import projects, runs
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.project_revert import revert_project
from dray.scheduler.commands.core.promotion import promote_service
from dray.scheduler.commands.core.rules.autoscaled_replicas import manual_scale_warnings
from dray.scheduler.commands.core.rules.checks import check_project
from dray.scheduler.commands.core.rules.contents import plan_contents, with_relabeled_entries
from dray.scheduler.commands.core.rules.ipv6 import list_ipv6_warnings
from dray.scheduler.commands.core.rules.renamed_volumes import list_empty_volume_warnings
from dray.scheduler.commands.leader_reports import with_leader_reports
from dray.scheduler.commands.preview import DryRunPlanner
from dray.scheduler.features.cluster.core import nodes
from dray.scheduler.features.cluster.core.cluster_settings import update_cluster
from dray.scheduler.features.cluster.core.network_encryption import set_network_encryption
from dray.scheduler.features.volumes.backups.core.status import list_missing_target_warnings
from dray.scheduler.features.volumes.core.moves import move_volume
from dray.scheduler.features.volumes.core.recovery import lost_volume_warnings, recover_volume
from dray.scheduler.features.volumes.core.releases import (
    get_undo_snapshot_id,
    has_replicated_volumes,
)
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_node, find_project, services_of
from dray.scheduler.state.core.outcomes import observed_outcome
from dray.scheduler.state.environment import ApiEnvironment, HandlerResult, StateProvider
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Orphan, RemoveOrphansResponse, RunOptions, SnapshotProjectResponse

__all__ = ["ApplyDrafter", "WriteHandlers", "request_id_of"]

_CONTENT_CONFLICT_ATTEMPTS_MAX: Final = 5
_INLINE_SERVICES_MAX: Final = 100  # drafted on the event loop, in about 20 ms
_INLINE_QUOTA_SERVICES_MAX: Final = 10_000  # summed on the event loop, in about 10 ms
_DRY_RUN_ACTIONS_MAX: Final = 10_000  # of a reply to a dry run
_READ_YOUR_WRITE_TIMEOUT_S: Final = 2.0  # wait for the mirror to show a write
_DraftMaker: TypeAlias = Callable[[Snapshot, WriteContext], Draft]
ApplyDrafter: TypeAlias = Callable[[Snapshot, projects.ApplyRequest, WriteContext], Draft]


class _ContentsChangedError(RevisionConflict):
    """Another write has changed the project's contents since this one was compared with them."""


class WriteHandlers:
    """One scheduler's handlers of the writing RPCs.

    Attributes:
        request_snapshot: Has the leader take a snapshot of a project's volumes, and never fails.
    """

    def __init__(
        self,
        environment: ApiEnvironment,
        states: StateProvider,
        commits: Committer,
        previews: DryRunPlanner,
        calls: RpcMiddleware,
    ) -> None:
        """Store the dependencies; `commits` writes, and `previews` plans dry runs."""
        self._previews = previews
        self._middleware = calls
        self._environment = environment
        self._states = states
        self._committer = commits
        self._contents = ProjectContentStore(environment)
        self.request_snapshot: Callable[[Any], Awaitable[SnapshotProjectResponse]] | None = None

    # --- projects ---

    async def apply_project(self, request: cluster_pb2.ApplyProjectRequest) -> HandlerResult:
        """Apply a project, or preview the result."""
        if not request.HasField("project"):
            raise InvalidRequest("project is missing", context={"field": "project"})
        refuse_unknown_fields(request.project, name="project")
        spec = from_proto(request.project, ProjectSpec, name="project")
        return await self.apply_spec(
            request, spec, WriteIntent.from_request(request_id_of(request.write), request)
        )

    async def apply_spec(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        intent: WriteIntent,
        draft_apply: ApplyDrafter | None = None,
    ) -> HandlerResult:
        """Apply the project `spec`, or preview the result.

        Args:
            request: How it is applied; its own `project` is not looked at.
            spec: The project.
            intent: What makes the call one that may be repeated.
            draft_apply: Wraps `projects.apply_project`, and runs in a thread.
        """
        has_templates = any(config.template_driver for config in spec.configs)
        has_templates |= any(secret.template_driver for secret in spec.secrets)
        is_large = has_templates or self._needs_thread(spec.name, spec.services)
        is_large |= draft_apply is not None
        if is_large and not request.is_partial:
            await asyncio.to_thread(check_project, spec)
        elif not request.is_partial:  # else it is checked with the rest of the project
            check_project(spec)
        for _ in range(_CONTENT_CONFLICT_ATTEMPTS_MAX):
            before = self._environment.mirror.snapshot
            try:
                result = await self._store_contents_and_apply(
                    request, spec, intent, draft_apply or projects.apply_project, is_large=is_large
                )
            except _ContentsChangedError:
                continue  # compare with what is there now
            snapshot = result.state.snapshot
            notes = (
                *list_empty_volume_warnings(before, snapshot, spec.name, set(request.orphans)),
                *list_missing_target_warnings(snapshot, spec),
                *list_ipv6_warnings(snapshot.cluster, spec),
            )
            return dataclasses.replace(result, warnings=(*result.warnings, *notes))
        raise RevisionConflict(
            f"concurrent writes are changing the configs or secrets of project {spec.name}",
            hint="try again",
        )

    async def _store_contents_and_apply(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        intent: WriteIntent,
        draft_apply: ApplyDrafter,
        *,
        is_large: bool,
    ) -> HandlerResult:
        """Store the contents that are new, then the project that refers to them."""
        before = _content_refs_of(self._environment.mirror.snapshot, spec.name)
        known = await self._contents.read_stored(spec, parse_user_name(request.header.caller))
        if request.relabeled_configs or request.relabeled_secrets:
            record = find_project(self._environment.mirror.snapshot, spec.name)
            spec = with_relabeled_entries(spec, _parse_relabeled(request), record.spec, known)
        contents = plan_contents(
            spec,
            {login.registry: login.auth for login in request.registry_credentials},
            known,
            now_unix_s=self._environment.clock.unix_s(),
            random_bytes=self._environment.random_bytes,
            seal=self._environment.sealer.seal,
        )
        wanted = projects.ApplyRequest(
            spec,
            contents.refs,
            request.remove_absent_services,
            request.force_replace,
            request.is_partial,
            frozenset(request.removed),
            source=_parse_source(request),
            orphans=frozenset(request.orphans),
        )
        stored = {} if request.write.dry_run else await self._contents.write_all(contents.puts)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            is_kept = all(
                key in snapshot.contents or stored_at > snapshot.revision
                for key, stored_at in stored.items()
            )
            if _content_refs_of(snapshot, spec.name) != before or not is_kept:
                raise _ContentsChangedError("the project's contents have changed")
            return draft_apply(snapshot, wanted, call)

        taken = await self._snapshot_before_apply(request, spec.name, draft)
        result = await self.commit_or_dry_run(
            request, _with_data_snapshot(draft, taken.snapshot_id), intent=intent, is_large=is_large
        )
        if not taken.problem:
            return result
        note = f"`dray revert --with-data` cannot undo this: no snapshot was taken: {taken.problem}"
        return dataclasses.replace(result, warnings=(*result.warnings, note))

    async def _snapshot_before_apply(
        self, request: cluster_pb2.ApplyProjectRequest, project: str, draft: _DraftMaker
    ) -> SnapshotProjectResponse:
        """Take a snapshot of replicated volumes, if a revert of this apply would use it."""
        none, snapshot = SnapshotProjectResponse(), self._environment.mirror.snapshot
        is_wanted = not request.write.dry_run and has_replicated_volumes(snapshot, project)
        if not is_wanted or self.request_snapshot is None:
            return none
        state = await with_leader_reports(self._middleware, self._states.current(), request)
        call, probe = self._write_context(request, state), _with_data_snapshot(draft, "probe")
        try:
            after = (await asyncio.to_thread(probe, state.snapshot, call)).snapshot_after
        except DrayError:  # the commit reports it
            return none
        if get_undo_snapshot_id(after, project) != "probe":
            return none
        return await self.request_snapshot(
            cluster_pb2.SnapshotProjectRequest(header=request.header, project=project)
        )

    async def remove_project(self, request: cluster_pb2.RemoveProjectRequest) -> HandlerResult:
        """Stop and remove all of a project."""
        state = self._states.current()
        keys = state.service_keys(request.project) if request.project else []
        tasks = sum(
            not assigned.task.stop
            for key in keys
            for assigned in state.task_index.tasks_of_service(key)
        )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.remove_project(
                snapshot, request.project, call, remove_volumes=request.remove_volumes, tasks=tasks
            )

        return await self.commit_or_dry_run(
            request, draft, is_large=self._needs_thread(request.project)
        )

    async def scale_services(self, request: cluster_pb2.ScaleServicesRequest) -> HandlerResult:
        """Change the number of replicas of services."""
        replicas: dict[str, int] = {}
        for scale in request.scales:
            if scale.service in replicas:
                raise InvalidRequest(f"service {scale.service} is named twice")
            replicas[scale.service] = scale.replicas

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.scale_services(snapshot, request.project, replicas, call)

        result = await self.commit_or_dry_run(
            request, draft, is_large=len(replicas) > _INLINE_SERVICES_MAX
        )
        notes = manual_scale_warnings(result.state.snapshot, request.project, replicas)
        return dataclasses.replace(result, warnings=(*result.warnings, *notes))

    async def restart_services(self, request: cluster_pb2.RestartServicesRequest) -> HandlerResult:
        """Replace all tasks of services by new ones of the same spec."""
        services = tuple(request.services)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.restart_services(snapshot, request.project, services, call)

        return await self.commit_or_dry_run(
            request, draft, is_large=self._needs_thread(request.project)
        )

    async def run_service(self, request: cluster_pb2.RunServiceRequest) -> HandlerResult:
        """Start a run of a job, or a one-off run of a service."""
        options = from_proto(request.options, RunOptions, name="options")

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return runs.run_service(snapshot, request.project, request.service, options, call)

        return await self.commit_or_dry_run(request, draft)

    async def stop_run(self, request: cluster_pb2.StopRunRequest) -> HandlerResult:
        """End a run early."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return runs.stop_run(snapshot, request.project, request.run, call)

        return await self.commit_or_dry_run(request, draft)

    async def revert_service(self, request: cluster_pb2.RevertServiceRequest) -> HandlerResult:
        """Make a new revision of a service with the content of an older one."""
        number = request.to_revision if request.HasField("to_revision") else None

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.revert_service(snapshot, request.project, request.service, number, call)

        return await self.commit_or_dry_run(request, draft)

    async def revert_project(self, request: cluster_pb2.RevertProjectRequest) -> HandlerResult:
        """Undo the last apply of a project."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return revert_project(snapshot, request.project, call)

        return await self.commit_or_dry_run(
            request, draft, is_large=True
        )  # it may restore any service

    async def promote_service(self, request: cluster_pb2.PromoteServiceRequest) -> HandlerResult:
        """Promote a canary or blue-green update."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return promote_service(snapshot, request.project, request.service, call)

        return await self.commit_or_dry_run(request, draft)

    # --- nodes and the cluster ---

    async def update_node(self, request: cluster_pb2.UpdateNodeRequest) -> HandlerResult:
        """Change a node's labels, taints or availability."""
        change = _parse_node_change(request)
        caller = Identity.parse(request.header.caller)
        is_from_node = caller is not None and caller.kind is IdentityKind.NODE
        if is_from_node and change != nodes.NodeChange(availability=Availability.DRAIN):
            raise PermissionDenied(  # any other change could attract tasks, and their secrets
                "a node may only drain itself", hint="log in as an admin or operator: `dray login`"
            )

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return nodes.update_node(snapshot, request.node, change, call)

        result = await self.commit_or_dry_run(request, draft)
        state = result.state
        node = state.node_view(find_node(state.snapshot, request.node))
        return dataclasses.replace(result, reply=dataclasses.replace(result.reply, node=node))

    async def move_volume(self, request: cluster_pb2.MoveVolumeRequest) -> HandlerResult:
        """Record that a volume's data is now on another node."""
        leader_state = self._states.current().leader_state  # a dry run is forwarded to the leader
        observed = leader_state.observed.nodes if leader_state else None

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return move_volume(
                snapshot, request.project, request.volume, request.node, call, observed
            )

        return await self.commit_or_dry_run(request, draft, is_large=True)  # it looks at all tasks

    async def recover_volume(self, request: cluster_pb2.RecoverVolumeRequest) -> HandlerResult:
        """Give up the lost copy of a volume, or choose the current one."""
        memory = self._states.current().leader_state
        if memory is None:
            raise NotLeader(
                "only the leader knows which nodes are down, and there is none",
                hint="try again in a moment",
            )
        project = request.project

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            nodes = memory.observed.nodes
            return recover_volume(snapshot, nodes, project, request.volume, request.node, call)

        result = await self.commit_or_dry_run(
            request, draft, is_large=True
        )  # it looks at all tasks
        notes = lost_volume_warnings(result.state.snapshot, memory.observed.nodes, project)
        return dataclasses.replace(result, warnings=(*result.warnings, *notes))

    async def remove_node(self, request: cluster_pb2.RemoveNodeRequest) -> HandlerResult:
        """Remove a node permanently."""
        memory = self._states.current().leader_state

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            node_id = find_node(snapshot, request.node).node_id
            observation = memory.observed.nodes.get(node_id) if memory else None
            condition = observation.condition if observation else NodeCondition.UNKNOWN
            return nodes.remove_node(
                snapshot,
                request.node,
                condition,
                call,
                force=request.force,
                random_bytes=self._environment.random_bytes,
            )

        await self._remove_etcd_member(request, draft)
        return await self.commit_or_dry_run(request, draft)

    async def _remove_etcd_member(
        self, request: cluster_pb2.RemoveNodeRequest, draft_of: _DraftMaker
    ) -> None:
        """Remove a manager's etcd member before its node, since etcd may refuse that."""
        remove = self._environment.remove_etcd_member
        if remove is None or request.write.dry_run:
            return
        snapshot = self._environment.mirror.snapshot
        with contextlib.suppress(NotFound):  # a retry: the node is already gone
            name = find_node(snapshot, request.node).name
            draft_of(
                snapshot, self._write_context(request, self._states.current())
            )  # raises if the removal is refused for another reason
            await remove(name)

    async def remove_orphans(self, request: cluster_pb2.RemoveOrphansRequest) -> HandlerResult:
        """Remove containers that have no assignment. Only the leader can."""
        request_id_of(request.write)
        state = self._states.current()
        if state.leader_state is None:
            raise NotLeader(
                "only the leader knows orphans, and there is none", hint="try again in a moment"
            )
        only = find_node(state.snapshot, request.node).node_id if request.node else None
        wanted = {_parse_task_id(raw) for raw in request.task_ids}
        removed: list[Orphan] = []
        for node_id, orphans in sorted(state.leader_state.orphans.items()):
            chosen = [orphan for orphan in orphans if not wanted or orphan.task_id in wanted]
            if not chosen or (only is not None and node_id != only):
                continue
            removed += chosen
            if not request.write.dry_run:
                ids = tuple(orphan.task_id for orphan in chosen)
                await self._environment.leadership.remove_orphans(node_id, ids)
        return HandlerResult(RemoveOrphansResponse(orphans=tuple(removed)), state)

    async def rotate_gossip_key(self, request: cluster_pb2.RotateGossipKeyRequest) -> HandlerResult:
        """Replace the primary key of gossip by a new one."""

        def draft(snapshot: Snapshot, _: WriteContext) -> Draft:
            return nodes.rotate_gossip_key(snapshot, self._environment.random_bytes)

        return await self.commit_or_dry_run(request, draft)

    async def set_network_encryption(
        self, request: cluster_pb2.SetNetworkEncryptionRequest
    ) -> HandlerResult:
        """Start a change of the encryption of container traffic."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return set_network_encryption(
                snapshot,
                call,
                encrypt=not request.is_off,
                rotate_key=request.rotate_key,
                force=request.force,
                plain_zones=request.plain_zones,
            )

        return await self.commit_or_dry_run(request, draft)

    async def update_cluster(self, request: cluster_pb2.UpdateClusterRequest) -> HandlerResult:
        """Change settings of the whole cluster."""
        delay_s = request.failover_delay_s if request.HasField("failover_delay_s") else None
        has_zone_delay = request.HasField("zone_failover_delay_s")

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return update_cluster(
                snapshot,
                call,
                failover_delay_s=delay_s,
                zone_failover_delay_s=request.zone_failover_delay_s if has_zone_delay else None,
                protected=request.protect_labels,
                unprotected=request.unprotect_labels,
                ipv6=request.ipv6 if request.HasField("ipv6") else None,
            )

        return await self.commit_or_dry_run(request, draft)

    # --- from draft to response ---

    async def commit_or_dry_run(
        self,
        request: Any,
        draft_of: _DraftMaker,
        *,
        intent: WriteIntent | None = None,
        is_large: bool = False,
    ) -> HandlerResult:
        """Draft a write, commit it exactly once, and return the result; or preview it.

        Args:
            request: The call, with its `write` options.
            draft_of: Makes the write.
            intent: What makes the call one that may be repeated; None: the request as it is.
            is_large: Draft in a thread: the event loop also answers nodes' pings.
        """
        state = await with_leader_reports(self._middleware, self._states.current(), request)
        call = self._write_context(request, state)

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

    def _write_context(self, request: Any, state: ClusterState) -> WriteContext:
        """Return the context that a write is drafted with."""
        options = request.write
        if_revision = options.if_revision if options.HasField("if_revision") else None

        def in_use(key: ServiceKey) -> set[int]:
            return {
                assigned.task.service_revision
                for assigned in state.task_index.tasks_of_service(key)
            }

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
        if "actions" not in fields:
            return HandlerResult(draft.reply, after)
        planned = await self._previews.preview_plan(
            state.leader_state, draft.snapshot_after, project=draft.project
        )
        updates: dict[str, Any] = {"actions": planned.actions[:_DRY_RUN_ACTIONS_MAX]}
        if "unplaced" in fields:
            updates["unplaced"] = planned.unplaced[:_DRY_RUN_ACTIONS_MAX]
        warnings = planned.warnings
        if (more := len(planned.actions) - _DRY_RUN_ACTIONS_MAX) > 0:
            warnings = (f"{more} further tasks would change, which are not listed", *warnings)
        return HandlerResult(dataclasses.replace(draft.reply, **updates), after, warnings)

    async def _build_result(self, outcome: WriteOutcome) -> HandlerResult:
        """Return the reply of a write that was made now or, with `is_repeated`, before."""
        await self._wait_for_mirror(outcome.revision)
        fields = {field.name for field in dataclasses.fields(outcome.reply)}
        updates: dict[str, Any] = {}
        if "revision" in fields and not outcome.reply.revision:
            updates["revision"] = outcome.revision
        if "is_repeated" in fields:
            updates["is_repeated"] = outcome.is_replayed
        return HandlerResult(dataclasses.replace(outcome.reply, **updates), self._states.current())

    async def _wait_for_mirror(self, revision: StoreRevision) -> None:
        """Wait a moment until this scheduler's mirror shows a write, so that reads after it do."""
        try:
            async with asyncio.timeout(_READ_YOUR_WRITE_TIMEOUT_S):
                await self._environment.mirror.wait_revision(revision)
        except TimeoutError:
            return

    def _needs_thread(self, project: str, asked: Sequence[ServiceSpec] = ()) -> bool:
        """Return whether a project's write should be drafted in a thread.

        Args:
            project: The project.
            asked: The services that it is to have.
        """
        stored = services_of(self._environment.mirror.snapshot, project).values()
        specs = (*asked, *(record.spec for record in stored))
        has_zones = any(spec.dray.schedule_timezone for spec in specs)  # they are read from files
        return has_zones or max(len(asked), len(stored)) > _INLINE_SERVICES_MAX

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


def _with_data_snapshot(draft: _DraftMaker, snapshot_id: str) -> _DraftMaker:
    return lambda snapshot, call: draft(
        snapshot, dataclasses.replace(call, data_snapshot_id=snapshot_id)
    )


def _parse_source(request: cluster_pb2.ApplyProjectRequest) -> ProjectSource | None:
    if not request.HasField("source"):
        return None
    if (size_bytes := request.source.ByteSize()) > SOURCE_BYTES_MAX:
        raise InvalidRequest(
            f"source has {size_bytes} bytes; the limit is {SOURCE_BYTES_MAX}",
            context={"field": "source"},
        )
    return from_proto(request.source, ProjectSource, name="source")


def _parse_relabeled(request: cluster_pb2.ApplyProjectRequest) -> ProjectSpec:
    """Return the configs and secrets whose labels an apply sets."""
    if not request.is_partial:
        raise InvalidRequest("only a partial apply can change labels alone")
    return ProjectSpec(
        request.project.name,
        configs=tuple(from_proto(config, ConfigSpec) for config in request.relabeled_configs),
        secrets=tuple(from_proto(secret, SecretSpec) for secret in request.relabeled_secrets),
    )


def _content_refs_of(snapshot: Snapshot, project: str) -> tuple[ContentRef, ...]:
    record = snapshot.projects.get(project)
    return record.contents if record else ()


def _parse_node_change(request: cluster_pb2.UpdateNodeRequest) -> nodes.NodeChange:
    availability = None
    if request.HasField("availability"):
        try:
            availability = Availability(request.availability)
        except ValueError as error:
            raise InvalidRequest(
                f"availability {request.availability} is not known to this version of dray",
                context={"field": "availability"},
            ) from error
    labels = {pair.key: pair.value for pair in request.labels}
    return nodes.NodeChange(
        tuple(sorted(labels.items())),
        tuple(request.labels_removed),
        tuple(from_proto(taint, Taint, name="taints") for taint in request.taints),
        tuple(request.taints_removed),
        availability,
    )


def _parse_task_id(raw: bytes) -> TaskId:
    if len(raw) != ID_BYTES:
        raise InvalidRequest("a task id must have 16 bytes", context={"field": "task_ids"})
    return TaskId(id_text(raw))
