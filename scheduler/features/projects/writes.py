"""Handles the RPCs that change projects and their services."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Final, TypeAlias

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, deploy_pb2, spec_pb2
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.deploy.git_commit import build_commit
from dray.errors import DrayError, InvalidRequest, NotLeader, RevisionConflict
from dray.model import (
    ConfigSpec,
    ContentKind,
    ContentRef,
    ProjectSource,
    ProjectSpec,
    SecretSpec,
    ServiceKey,
    ServiceSpec,
)
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core import projects, runs
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.releases import promote_service, revert_project
from dray.scheduler.commands.core.rules.autoscaled_replicas import manual_scale_warnings
from dray.scheduler.commands.core.rules.checks import (
    REPLICAS_MAX,
    check_project,
    list_ipv6_warnings,
)
from dray.scheduler.commands.core.rules.contents import (
    StoredContents,
    plan_contents,
    with_relabeled_entries,
    with_stored_secrets,
)
from dray.scheduler.commands.core.rules.directories import (
    check_directories_stay_mounted,
    check_run_mounts_directories,
    list_unused_directory_warnings,
)
from dray.scheduler.commands.core.rules.kept_secrets import (
    keep_departed_secrets,
    list_deployed_secrets,
)
from dray.scheduler.commands.core.rules.places import (
    list_replaced_directory_warnings,
    list_tenant_directory_warnings,
    list_unshared_warnings,
)
from dray.scheduler.commands.core.rules.renames import list_rename_warnings
from dray.scheduler.commands.core.rules.revision_files import list_gone_file_warnings
from dray.scheduler.commands.core.rules.secret_history import choose_secret_values
from dray.scheduler.commands.core.rules.volumes import list_empty_volume_warnings
from dray.scheduler.commands.writer import DraftMaker, with_leader_reports
from dray.scheduler.features.images.lost_builds import commit_revert
from dray.scheduler.features.projects.core.client_addresses import (
    list_client_address_warnings,
    list_default_address_warnings,
    list_ipv6_client_notes,
)
from dray.scheduler.features.projects.core.set_notes import list_set_notes
from dray.scheduler.features.projects.core.teardown import tear_down_project
from dray.scheduler.features.projects.jobs import describe_other_runs
from dray.scheduler.features.risks.feature import RiskHandlers
from dray.scheduler.features.volumes.core.backups.status import list_missing_target_warnings
from dray.scheduler.features.volumes.core.releases import (
    get_last_snapshot_id,
    has_replicated_volumes,
)
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.features.volumes.handlers.snapshots import SnapshotHandlers
from dray.scheduler.state.core.closed_routes import (
    check_revert_keeps_routes,
    list_kept_restrictions,
    list_lost_auth_warnings,
    list_route_warnings,
)
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import find_project, project_spec, services_of
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import RunOptions, ServiceSelection, SnapshotProjectResponse

_CONTENT_CONFLICT_ATTEMPTS_MAX: Final = 5
_INLINE_SERVICES_MAX: Final = 100  # drafted on the event loop, in about 20 ms
ApplyDrafter: TypeAlias = Callable[[Snapshot, projects.ApplyRequest, WriteContext], Draft]


class _ContentsChangedError(RevisionConflict):
    """Another write has changed the project's contents since this one was compared with them."""


class ProjectWriteHandlers(Handlers):
    """Parses each request, and has the writer commit its draft."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._contents = ProjectContentStore(app.environment)

    async def apply_spec(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        intent: WriteIntent,
        draft_apply: ApplyDrafter | None = None,
        *,
        sets_secrets: bool = False,
    ) -> HandlerResult:
        """Apply the project `spec`, or preview the result.

        Args:
            request: How it is applied; its own `project` is not looked at.
            intent: What makes the call one that may be repeated.
            draft_apply: Wraps `projects.apply_project`, and runs in a thread.
            sets_secrets: Its secrets replace the stored ones in any case, and retire their values.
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
                    request,
                    spec,
                    intent,
                    draft_apply or projects.apply_project,
                    is_large=is_large,
                    sets_secrets=sets_secrets,
                )
            except _ContentsChangedError:
                continue  # compare with what is there now
            return result.with_warnings(await self._list_notes(request, spec, before, result.state))
        raise RevisionConflict(
            f"concurrent writes are changing the configs or secrets of project {spec.name}",
            hint="try again",
        )

    async def _list_notes(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        before: Snapshot,
        state: ClusterState,
    ) -> tuple[str, ...]:
        """Return the notes and warnings of an apply, given the cluster before and after it."""
        snapshot = state.snapshot
        deployed = project_spec(before, spec.name) if spec.name in before.projects else None
        user = parse_user_name(request.header.caller)
        notes = (
            *list_empty_volume_warnings(before, snapshot, spec.name, set(request.orphans)),
            *list_unused_directory_warnings(
                snapshot, spec.name, services_of(snapshot, spec.name).values()
            ),
            *list_unshared_warnings(before, snapshot, spec.name, user),
            *list_rename_warnings(before, snapshot, spec.name, user),
            *list_replaced_directory_warnings(before, snapshot, spec.name),
            *list_tenant_directory_warnings(before, snapshot, spec.name),
            *list_missing_target_warnings(snapshot, spec),
            *list_route_warnings(before, snapshot, spec.name),
            *list_lost_auth_warnings(before, snapshot),
            *list_ipv6_warnings(snapshot.cluster, spec, deployed),
            *list_set_notes(before, state, spec.name, self._environment.ids),
        )
        if leader := state.leader_state:
            notes += tuple(list_client_address_warnings(spec, leader.observed.nodes))
            # As stored, since an imported port keeps its addresses.
            specs = tuple(record.spec for record in services_of(snapshot, spec.name).values())
            stored = dataclasses.replace(spec, services=specs)
            notes += tuple(list_default_address_warnings(stored, deployed, leader.observed.nodes))
            if snapshot.cluster.range6_cidr:
                notes += tuple(list_ipv6_client_notes(spec, deployed, leader.observed.nodes))
        if request.write.dry_run and request.write.with_risks:
            notes += tuple(
                await self._app.get(RiskHandlers).preview_risks(
                    state, spec.name, is_brief=request.write.summarizes_risks
                )
            )
        return notes

    async def _store_contents_and_apply(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        intent: WriteIntent,
        draft_apply: ApplyDrafter,
        *,
        is_large: bool,
        sets_secrets: bool,
    ) -> HandlerResult:
        """Store the contents that are new, then the project that refers to them."""
        before = _content_refs_of(self._environment.mirror.snapshot, spec.name)
        user, source = parse_user_name(request.header.caller), parse_source(request)
        own = await self._contents.read_stored(spec, user)
        kept, foreign = await self._contents.read_kept(spec, user, source, own)
        known = {**own, **{(ContentKind.SECRET, key): record for key, record in kept.items()}}
        values = choose_secret_values(
            _with_stored_contents(self._environment.mirror.snapshot, request, spec, known, kept),
            known,
            await self._contents.read_legacy_values(spec.name, known),
            is_set=sets_secrets,
            random_bytes=self._environment.random_bytes,
        )
        contents = plan_contents(
            values.spec,
            {login.registry: login.auth for login in request.registry_credentials},
            known,
            now_unix_s=self._environment.clock.unix_s(),
            random_bytes=self._environment.random_bytes,
            seal=self._environment.sealer.seal,
            histories=values.histories,
            restored=kept,
        )
        warnings = (*values.warnings, *foreign)
        wanted = _build_apply(
            request, values.spec, contents.refs, warnings, rotates_secrets=sets_secrets
        )
        stored = {} if request.write.dry_run else await self._contents.write_all(contents.puts)

        def encrypt(ref: ContentRef) -> bytes | None:
            record = own.get((ref.kind, ref.key))
            return encode(self._environment.sealer.seal(record)) if record else None

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            is_kept = all(
                key in snapshot.contents or stored_at > snapshot.revision
                for key, stored_at in stored.items()
            )
            if _content_refs_of(snapshot, spec.name) != before or not is_kept:
                raise _ContentsChangedError("the project's contents have changed")
            call = dataclasses.replace(call, stopped_replicas=_parse_stopped(request))
            made = draft_apply(snapshot, wanted, call)
            if not request.resolves_directories:
                check_directories_stay_mounted(snapshot, made.snapshot_after, spec.name)
            # One whose value another key has taken stays kept under its own key.
            restored = [kept[secret.key].ref for secret in spec.secrets if secret.key in kept]
            return keep_departed_secrets(snapshot, made, user, encrypt, request.removed, restored)

        result = await self.commit_release(request, spec.name, draft, intent, is_large=is_large)
        return dataclasses.replace(result, warnings=(*warnings, *result.warnings))

    async def commit_release(
        self,
        request: cluster_pb2.ApplyProjectRequest | cluster_pb2.ControlServicesRequest,
        project: str,
        draft: DraftMaker,
        intent: WriteIntent | None = None,
        *,
        is_large: bool,
    ) -> HandlerResult:
        """Commit a write that may make a release, with a snapshot of the data from before it."""
        taken = await self._snapshot_before_apply(request, project, draft)
        result = await self._app.get(InventoryHandlers).commit_with_existing_data(
            request, _with_data_snapshot(draft, taken.snapshot_id), intent=intent, is_large=is_large
        )
        note = f"`dray revert --with-data` cannot undo this: no snapshot was taken: {taken.problem}"
        return result.with_warnings([note] if taken.problem else [])

    async def _snapshot_before_apply(
        self,
        request: cluster_pb2.ApplyProjectRequest | cluster_pb2.ControlServicesRequest,
        project: str,
        draft: DraftMaker,
    ) -> SnapshotProjectResponse:
        """Take a snapshot of replicated volumes, if a revert of this apply would use it."""
        none, snapshot = SnapshotProjectResponse(), self._environment.mirror.snapshot
        is_wanted = not request.write.dry_run and has_replicated_volumes(snapshot, project)
        if not is_wanted:
            return none
        state = await with_leader_reports(self._app.peers, self._states.current(), request)
        call, probe = (
            self._writer.build_context(request, state),
            _with_data_snapshot(draft, "probe"),
        )
        try:
            after = (await asyncio.to_thread(probe, state.snapshot, call)).snapshot_after
        except DrayError:  # the commit reports it
            return none
        if get_last_snapshot_id(after, project) != "probe":
            return none
        return await self._app.get(SnapshotHandlers).request_snapshot(
            cluster_pb2.SnapshotProjectRequest(header=request.header, project=project)
        )

    @Rpc("RemoveProject", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def remove_project(self, request: cluster_pb2.RemoveProjectRequest) -> HandlerResult:
        """Stop and remove all of a project."""
        tasks = self._count_tasks(request.project)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.remove_project(
                snapshot,
                request.project,
                call,
                remove_volumes=request.remove_volumes or bool(request.remove_volumes_except),
                keep_volumes=frozenset(request.remove_volumes_except),
                tasks=tasks,
            )

        commit = self._commit_removal(request, draft, is_large=self._needs_thread(request.project))
        return await self._warn_about_routes(request.project, commit)

    @Rpc("TearDownProject", Right.DEPLOY, Routing.LEADER)
    async def tear_down_project(self, request: cluster_pb2.TearDownProjectRequest) -> HandlerResult:
        """Remove a project with the volumes of its selected services."""
        selection = from_proto(request.selection, ServiceSelection, name="selection")
        if (leader := self._states.current().leader_state) is None:
            raise NotLeader(
                "only the leader knows the nodes' volumes, and there is none",
                hint="try again in a moment",
            )
        nodes, tasks = leader.observed.nodes, self._count_tasks(request.project)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return tear_down_project(snapshot, nodes, request.project, selection, call, tasks=tasks)

        commit = self._commit_removal(request, draft, is_large=True)
        return await self._warn_about_routes(request.project, commit)

    async def _commit_removal(
        self,
        request: cluster_pb2.RemoveProjectRequest | cluster_pb2.TearDownProjectRequest,
        draft_removal: DraftMaker,
        *,
        is_large: bool,
    ) -> HandlerResult:
        """Commit the removal of a project together with the copies of its secrets."""
        project = request.project

        async def commit(secrets: list[ContentRef]) -> HandlerResult:
            values = await self._contents.read_encrypted(project, secrets)

            def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
                made = draft_removal(snapshot, call)
                if list_deployed_secrets(snapshot, project) != secrets:
                    raise _ContentsChangedError(
                        f"concurrent writes are changing the secrets of project {project}",
                        hint="try again",
                    )
                return keep_departed_secrets(snapshot, made, call.user, values.get)

            return await self._writer.commit_or_dry_run(request, draft, is_large=is_large)

        mirror = self._environment.mirror
        for _ in range(_CONTENT_CONFLICT_ATTEMPTS_MAX - 1):
            with contextlib.suppress(_ContentsChangedError):  # copy what is there now
                return await commit(list_deployed_secrets(mirror.snapshot, project))
        return await commit(list_deployed_secrets(mirror.snapshot, project))

    async def _warn_about_routes(
        self, project: str, commit: Awaitable[HandlerResult]
    ) -> HandlerResult:
        """Run a write that stops, removes or reverts services; add its effects on closed routes."""
        before = self._environment.mirror.snapshot
        result = await commit
        after = result.state.snapshot
        return result.with_warnings(
            [
                *list_lost_auth_warnings(before, after),
                *list_kept_restrictions(before, after, project),
            ]
        )

    def _count_tasks(self, project: str) -> int:
        state = self._states.current()
        return sum(
            not assigned.task.stop
            for key in (state.service_keys(project) if project else ())
            for assigned in state.task_index.tasks_of_service(key)
        )

    @Rpc("ScaleServices", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def scale_services(self, request: cluster_pb2.ScaleServicesRequest) -> HandlerResult:
        """Change the number of replicas of services."""
        replicas: dict[str, int] = {}
        for scale in request.scales:
            if scale.service in replicas:
                raise InvalidRequest(f"service {scale.service} is named twice")
            replicas[scale.service] = scale.replicas

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.scale_services(
                snapshot,
                request.project,
                replicas,
                call,
                is_stop=request.is_stop,
                stays_stopped=request.stays_stopped,
            )

        commit = self._app.get(InventoryHandlers).commit_with_existing_data(
            request, draft, is_large=len(replicas) > _INLINE_SERVICES_MAX
        )
        result = await self._warn_about_routes(request.project, commit)
        notes = manual_scale_warnings(result.state.snapshot, request.project, replicas)
        return result.with_warnings(notes)

    @Rpc("RestartServices", Right.DEPLOY)
    async def restart_services(self, request: cluster_pb2.RestartServicesRequest) -> HandlerResult:
        """Restart the tasks of services in turn, and start those that are stopped."""
        services = tuple(request.services)

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return projects.restart_services(
                snapshot,
                request.project,
                services,
                call,
                skip_dependents=request.skip_dependents,
            )

        return await self._app.get(InventoryHandlers).commit_with_existing_data(
            request, draft, is_large=self._needs_thread(request.project)
        )

    @Rpc("RunService", Right.DEPLOY)
    async def run_service(self, request: cluster_pb2.RunServiceRequest) -> HandlerResult:
        """Start a run of a job, or a one-off run of a service."""
        refuse_unknown_fields(request.options, name="options")
        options = from_proto(request.options, RunOptions, name="options")

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            made = runs.run_service(snapshot, request.project, request.service, options, call)
            if options.spec is not None and not request.resolves_directories:
                check_run_mounts_directories(snapshot, request.project, options.spec)
            return made

        result = await self._app.get(InventoryHandlers).commit_with_existing_data(
            request, draft, is_large=options.spec is not None or self._needs_thread(request.project)
        )
        job, number = ServiceKey(request.project, request.service), result.reply.number
        others = await asyncio.to_thread(describe_other_runs, result.state, job, number)
        return result.with_warnings(others)

    @Rpc("StopRun", Right.DEPLOY)
    async def stop_run(self, request: cluster_pb2.StopRunRequest) -> HandlerResult:
        """End a run early."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return runs.stop_run(snapshot, request.project, request.run, call)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RevertService", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def revert_service(self, request: cluster_pb2.RevertServiceRequest) -> HandlerResult:
        """Make a new revision of a service with the content of an older one."""
        number = request.to_revision if request.HasField("to_revision") else None
        warnings: list[str] = []

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            made = projects.revert_service(snapshot, request.project, request.service, number, call)
            check_revert_keeps_routes(snapshot, made.snapshot_after, request.project)
            reverted = made.snapshot_after.services[ServiceKey(request.project, request.service)]
            warnings[:] = list_gone_file_warnings(snapshot, reverted)
            return made

        commit = partial(self._app.get(InventoryHandlers).commit_with_existing_data, request)
        revert = commit_revert(self._app, request, draft, commit)
        return (await self._warn_about_routes(request.project, revert)).with_warnings(warnings)

    @Rpc("RevertProject", Right.DEPLOY)
    async def revert_project(self, request: cluster_pb2.RevertProjectRequest) -> HandlerResult:
        """Return a project to an earlier release."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return revert_project(snapshot, request.project, call, request.to_release or None)

        inventory = self._app.get(InventoryHandlers)
        # It may restore any service.
        commit = partial(inventory.commit_with_existing_data, request, is_large=True)
        revert = commit_revert(self._app, request, draft, commit)
        return await self._warn_about_routes(request.project, revert)

    @Rpc("PromoteService", Right.DEPLOY)
    async def promote_service(self, request: cluster_pb2.PromoteServiceRequest) -> HandlerResult:
        """Promote a canary or blue-green update."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return promote_service(snapshot, request.project, request.service, call)

        return await self._writer.commit_or_dry_run(request, draft)

    def _needs_thread(self, project: str, asked: Sequence[ServiceSpec] = ()) -> bool:
        """Return whether a project's write should be drafted in a thread.

        Args:
            asked: The services that it is to have.
        """
        stored = services_of(self._environment.mirror.snapshot, project).values()
        specs = (*asked, *(record.spec for record in stored))
        has_zones = any(spec.dray.schedule_timezone for spec in specs)  # they are read from files
        return has_zones or max(len(asked), len(stored)) > _INLINE_SERVICES_MAX


def _build_apply(
    request: cluster_pb2.ApplyProjectRequest,
    spec: ProjectSpec,
    contents: tuple[ContentRef, ...],
    warnings: tuple[str, ...],
    *,
    rotates_secrets: bool,
) -> projects.ApplyRequest:
    return projects.ApplyRequest(
        spec,
        contents,
        request.remove_absent_services,
        request.force_replace,
        request.is_partial,
        frozenset(request.removed),
        source=parse_source(request),
        orphans=frozenset(request.orphans),
        warnings=warnings,
        skip_comparison=request.skip_comparison,
        rotates_secrets=rotates_secrets,
        reruns_exited=request.reruns_exited,
        spares_migrations=request.spares_migrations and not request.write.dry_run,
    )


def _with_stored_contents(
    snapshot: Snapshot,
    request: cluster_pb2.ApplyProjectRequest,
    spec: ProjectSpec,
    known: StoredContents,
    restored: Collection[str],
) -> ProjectSpec:
    """Add the contents that a request refers to, and does not carry."""
    spec = with_stored_secrets(spec, snapshot.projects.get(spec.name), known, restored)
    if request.relabeled_configs or request.relabeled_secrets:
        record = find_project(snapshot, spec.name)
        spec = with_relabeled_entries(spec, _parse_relabeled(request), record.spec, known)
    return spec


def _parse_stopped(request: cluster_pb2.ApplyProjectRequest) -> tuple[tuple[str, int], ...]:
    if not all(0 < scale.replicas <= REPLICAS_MAX for scale in request.stopped):
        raise InvalidRequest(
            f"a stopped service has 1 to {REPLICAS_MAX} replicas", context={"field": "stopped"}
        )
    return tuple((scale.service, scale.replicas) for scale in request.stopped)


def _with_data_snapshot(draft: DraftMaker, snapshot_id: str) -> DraftMaker:
    return lambda snapshot, call: draft(
        snapshot, dataclasses.replace(call, data_snapshot_id=snapshot_id)
    )


def parse_source(
    request: cluster_pb2.ApplyProjectRequest | deploy_pb2.Submission,
) -> ProjectSource | None:
    """Return a request's source within its limits, if it has one."""
    if not request.HasField("source"):
        return None
    source = from_proto(request.source, ProjectSource, name="source")
    files = to_proto(dataclasses.replace(source, commit=None), spec_pb2.ProjectSource)
    if (size_bytes := files.ByteSize()) > SOURCE_BYTES_MAX:
        raise InvalidRequest(
            f"source has {size_bytes} bytes; the limit is {SOURCE_BYTES_MAX}",
            context={"field": "source"},
        )
    if sent := source.commit:
        commit = build_commit(sent.id, sent.subject, has_changes=sent.has_changes)
        return dataclasses.replace(source, commit=commit)
    return source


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
