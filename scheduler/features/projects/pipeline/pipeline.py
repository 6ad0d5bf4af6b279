"""Takes a submission to its write, for every door of the API.

A plan decides from one snapshot, and its write is conditional on the project in that snapshot. If
another write comes between, as during a slow pull, the submission is planned again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, spec_pb2
from dray.cluster.exits import has_ended
from dray.cluster.migrations import may_be_working
from dray.convert import from_proto, to_proto
from dray.deploy.source import describe_source_change
from dray.errors import DeployTimedOut, DrayError, FailedPrecondition, RevisionConflict
from dray.model import ProjectSource, ProjectSpec, ServiceSpec, StoreRevision
from dray.names import id_bytes
from dray.scheduler.application.feature import Application
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import ApplyRequest, apply_project
from dray.scheduler.commands.core.rules.checks import check_project
from dray.scheduler.commands.core.rules.kept_secrets import list_filled_keys
from dray.scheduler.features.projects.pipeline import guards
from dray.scheduler.features.projects.pipeline.advice import Advisor
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core import recreation
from dray.scheduler.features.projects.pipeline.core.notes import hide_values, list_lifecycle_notices
from dray.scheduler.features.projects.pipeline.core.notice_log import NoticeLog
from dray.scheduler.features.projects.pipeline.core.overwritten import list_overwritten_changes
from dray.scheduler.features.projects.pipeline.core.run_plan import plan_run
from dray.scheduler.features.projects.pipeline.core.scope import find_scope
from dray.scheduler.features.projects.pipeline.core.secrets import use_stored_secrets
from dray.scheduler.features.projects.pipeline.images import ImageStep
from dray.scheduler.features.projects.writes import ApplyDrafter, ProjectWriteHandlers
from dray.scheduler.state.core.lookup import project_spec, services_of
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.keys import project_key, tag_pins_key
from dray.scheduler.store.core.releases import get_release_number
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField
from dray.utils.polling import poll
from dray.views import (
    ApplyProjectResponse,
    ChangeKind,
    ClientStep,
    DeployNeed,
    DeployNotice,
    DeployResult,
    ImageProgress,
    ListServicesResponse,
    LocateDirectoriesResponse,
    ReadRelease,
    ScaleServicesResponse,
    ServiceChange,
    SlotState,
    Submission,
)

_PLANS_MAX: Final = 10
_POLL_INTERVAL_S: Final = 0.5
_PREVIEW_TIMEOUT_S: Final = 15.0
_MAY_BE_HEALTHY: Final = (SlotState.STARTING, SlotState.RUNNING, SlotState.UNKNOWN)


@dataclass(frozen=True, slots=True)
class DeployCall:
    """The door through which a submission comes.

    Attributes:
        request: The caller, the write options and the registry logins.
        intent: Makes it idempotent; its method is "ApplyProject".
        notify: Gets each notice once.
        show_wait: Gets what the write waits for.
        check: Raises if the write is no longer allowed; a pull can take minutes.
        draft: As in `ProjectWriteHandlers.apply_spec`.
        forwards_preview: A dry run was not routed to the leader, which has to plan it.
    """

    request: cluster_pb2.ApplyProjectRequest
    intent: WriteIntent
    notify: Callable[[DeployNotice], None]
    show_progress: Callable[[ImageProgress], None] = lambda _: None
    show_wait: Callable[[str], None] = lambda _: None
    check: Callable[[], None] = lambda: None
    draft: ApplyDrafter | None = None
    forwards_preview: bool = False


@dataclass(frozen=True, slots=True)
class Deployed:
    """A release that was stored or previewed.

    Attributes:
        result: Its reply is an `ApplyProjectResponse`. Its warnings have gone to `notify`.
        orphans: The services that the files do not have, unless they are to be ignored.
    """

    result: HandlerResult
    summary: DeployResult
    orphans: tuple[str, ...]


class _ProjectChangedError(RevisionConflict):
    """Another write has changed the project since the plan has read it."""


async def deploy(
    app: Application, call: DeployCall, project: ProjectSpec, submission: Submission
) -> Deployed | DeployNeed:
    """Make a release of a project from files, or return what only the client can give.

    Raises:
        DrayError: It was refused; nothing was changed.
    """
    clock, mirror = app.environment.clock, app.environment.mirror
    call = replace(call, notify=_skip_repeated(call.notify))
    deadline_s, age_s = clock.monotonic_s() + submission.wait_s, submission.age_s
    read_unix_s = None if age_s is None else clock.unix_s() - age_s
    # A retry must get the first result, even if a registry is down by now. A run needs its plan.
    may_repeat = not (call.request.write.dry_run or submission.run)
    if may_repeat and (earlier := await app.writer.find_result(call.intent)):
        return _Plan(app, call, project, submission).repeat(earlier)
    if submission.read is not None:  # the client may have read through another scheduler
        await app.writer.wait_for_mirror(StoreRevision(submission.read.revision))
    for _ in range(_PLANS_MAX):
        if submission.wait_s and _is_removing(mirror.snapshot, project.name):
            call.show_wait(f"project {project.name} is being removed: waiting for that")
            with contextlib.suppress(TimeoutError):  # the write refuses it
                async with asyncio.timeout(submission.wait_s):
                    while _is_removing(snapshot := mirror.snapshot, project.name):
                        await mirror.wait_changed(snapshot.revision)
        try:
            return await _Plan(app, call, project, submission).deploy(read_unix_s)
        except _ProjectChangedError:  # the next plan reads that change
            continue
        except FailedPrecondition as refusal:
            if not (submission.wait_s and "migration" in refusal.context):
                raise
            await _wait_for_migration(app, call, project.name, refusal, deadline_s)
    raise RevisionConflict(
        f"other writes keep changing project {project.name}; nothing was changed", hint="try again"
    )


async def apply(
    app: Application, call: DeployCall, project: ProjectSpec, submission: Submission
) -> HandlerResult:
    """Make a release of a project as it is given, with the flags of the call's request."""
    for _ in range(_PLANS_MAX - 1):
        with contextlib.suppress(_ProjectChangedError):  # the next plan reads that change
            return await _Plan(app, call, project, submission).apply()
    # Docker's clients write many services of one project at once. These keep the known images.
    return await _Plan(app, call, project, submission).apply(chooses_images=False)


def read_release(snapshot: Snapshot, project: str) -> ReadRelease:
    """Return the state of a project, as a submission names it."""
    if (record := snapshot.projects.get(project)) is None:
        return ReadRelease()
    revision = snapshot.mod_revisions[project_key(project)]
    return ReadRelease(get_release_number(snapshot, project), record.created_unix_s, revision)


def _skip_repeated(notify: Callable[[DeployNotice], None]) -> Callable[[DeployNotice], None]:
    """Return a function that drops what an earlier plan has reported."""
    seen = set()

    def notify_once(notice: DeployNotice) -> None:
        if notice.message not in seen:
            seen.add(notice.message)
            notify(notice)

    return notify_once


def _is_removing(snapshot: Snapshot, project: str) -> bool:
    return project in snapshot.projects and snapshot.projects[project].is_removing


def _read_basis(snapshot: Snapshot, project: str) -> object:
    """Return what a plan depends on. Unlike the project's revision, no run of a job changes it."""
    record = snapshot.projects.get(project)
    revisions = {name: one.revision for name, one in services_of(snapshot, project).items()}
    stored = record and (record.spec, record.contents, record.source, record.is_removing)
    return stored, record and record.created_unix_s, revisions, snapshot.tag_pins.get(project, ())


async def _wait_for_migration(
    app: Application, call: DeployCall, project: str, refusal: FailedPrecondition, deadline_s: float
) -> None:
    name, clock = refusal.context["migration"], app.environment.clock
    call.show_wait(f"waiting for {name} to finish before it is replaced")
    calls = SchedulerCalls(app, call.request.header)
    async for waited_s in poll(clock, _POLL_INTERVAL_S, deadline_s - clock.monotonic_s()):
        tasks = (await calls.list_tasks(project, [name])).tasks
        # Never at once: the write could be refused again, in a tight loop.
        if waited_s and not any(map(may_be_working, tasks)):
            return
    raise DeployTimedOut(refusal.message, retryable=False, hint=refusal.hint)


class _Plan:
    """One attempt at a release, from the newest snapshot."""

    def __init__(
        self, app: Application, call: DeployCall, project: ProjectSpec, submission: Submission
    ) -> None:
        self._app, self._call, self._project, self._submission = app, call, project, submission
        self._snapshot = snapshot = app.environment.mirror.snapshot
        record = snapshot.projects.get(project.name)
        self._deployed = deployed = project_spec(snapshot, project.name) if record else None
        self._source = record.source if record and not record.is_removing else None
        self._scope = find_scope(project, submission, deployed)
        self._calls = SchedulerCalls(app, call.request.header)
        self._notices = NoticeLog(call.notify, submission, self._source)
        self._advisor = Advisor(self._calls, snapshot, deployed, submission, self._notices)
        self._is_dry_run = call.request.write.dry_run
        self._request = cluster_pb2.ApplyProjectRequest()
        self._request.CopyFrom(call.request)
        self._request.ClearField("project")
        self._request.project.name = project.name
        self._images = ImageStep(self._calls, snapshot, submission, self._request, self._notices)

    async def apply(self, *, chooses_images: bool = True) -> HandlerResult:
        """Write the project as it is; the advice follows, once the write has validated it."""
        project, advisor = self._project, self._advisor
        draft = self._call.draft
        if chooses_images and project.services and draft is None:
            project = await self._images.identify(project, self._scope)
            draft = self._draft_if_unchanged
        result = await self._write(project, self._request, draft)
        kept = {item.service for item in result.reply.services if item.kind is ChangeKind.KEPT}
        if project.services:
            advisor.add_file_notices()
            await advisor.check_services(project)
            self._notices.report()
            await advisor.check_nodes(project)
            risks = await advisor.find_unprotected_databases(project, kept)
            if self._is_dry_run:
                risks = advisor.omit_backed_up_by_default(project.name, risks)
            self._notices.add(risks)
            self._notices.report()
        for warning in result.warnings:
            self._notices.warn(warning)
        await advisor.describe_data_changes(project, kept, is_dry_run=self._is_dry_run)
        return replace(result, warnings=())

    async def deploy(self, read_unix_s: float | None) -> Deployed | DeployNeed:
        """Check the project, choose and fetch its images, and write it."""
        submission, scope = self._submission, self._scope
        if submission.read is not None and not self._is_newest(submission.read):
            return DeployNeed(ClientStep.READ_PROJECT)
        try:
            project = await self._check_files()
        finally:
            self._notices.report()  # an unset variable may be the cause of a refusal
        source: ProjectSource | DeployNeed | None = submission.source
        if not submission.run:
            source = guards.check_source(self._snapshot, project, submission, scope, self._notices)
        if isinstance(source, DeployNeed):
            return source
        if need := await self._check_compose_leftovers(project):
            return need
        if not submission.run:
            await self._advisor.check_nodes(project)
            self._report_lifecycle(project)
            project = await self._choose_replacements(project)
        chosen = await self._images.choose(project, scope, read_unix_s)
        self._notices.report()
        if isinstance(chosen, DeployNeed):
            return chosen
        if not self._is_dry_run:
            await self._images.fetch(self._call.show_progress)
        if ClientStep.UPLOAD in submission.steps:  # last, since `--overwrite` changes volumes
            return DeployNeed(ClientStep.UPLOAD)
        if submission.run:
            return await self._write_dependencies(chosen)
        return await self._write_release(chosen, source, read_unix_s)

    def repeat(self, result: HandlerResult) -> Deployed:
        """Return the outcome of a call that was carried out before, with its files' warnings."""
        self._advisor.add_file_notices()
        self._notices.report()
        return self._conclude(result, self._project)

    def _is_newest(self, read: ReadRelease) -> bool:
        # A leader of 904913595 has told the client no release.
        newest = read_release(self._snapshot, self._project.name)
        return read.revision == newest.revision or replace(read, revision=newest.revision) == newest

    async def _check_files(self) -> ProjectSpec:
        """Return the project with the stored secrets, unless it is invalid."""
        snapshot, files, name = self._snapshot, self._submission.files, self._project.name
        caller = self._request.header.caller
        self._advisor.add_file_notices()
        guards.refuse_second_project(snapshot, name, files.directory_name, caller)
        filled = frozenset[str]()
        if files.missing_secrets:
            source = self._submission.source
            filled = list_filled_keys(snapshot, name, parse_user_name(caller), source)
        lasting = None if _is_removing(snapshot, name) else self._deployed
        project, notes = use_stored_secrets(self._project, files, lasting, filled)
        self._notices.add(notes)
        await asyncio.to_thread(check_project, project, services_of(snapshot, name))
        await self._advisor.check_services(project)
        return project

    async def _check_compose_leftovers(self, project: ProjectSpec) -> DeployNeed | None:
        """Look for the containers and volumes that `docker compose` has of a new project."""
        submission = self._submission
        if self._deployed is None and not submission.run:
            await self._advisor.check_compose_containers(project.name)
        if self._is_dry_run:
            return None
        return await guards.check_compose_volumes(self._calls, self._snapshot, project, submission)

    def _report_lifecycle(self, project: ProjectSpec) -> None:
        self._notices.add(list_lifecycle_notices(self._deployed, project, self._submission.files))
        self._notices.report()

    async def _choose_replacements(self, project: ProjectSpec) -> ProjectSpec:
        """Adjust the project to the options that keep or replace containers."""
        deployed, scope, replaced = self._deployed, self._scope, self._scope.recreated
        if deployed is None:
            return project
        project = recreation.omit_files_of_others(project, scope.others)
        if self._submission.no_recreate:
            updated = {spec.name for spec in deployed.services} - scope.kept
            project = recreation.keep_deployed_services(project, deployed, updated)
            await self._refuse_replacements(project)
        else:
            outdated = await self._list_outdated_services(project)
            replaced = replaced.union(self._submission.outdated_services, outdated)
        if scope.recreates_all:
            return project
        return recreation.force_replacement(project, deployed, replaced)

    async def _list_outdated_services(self, project: ProjectSpec) -> tuple[str, ...]:
        """Return the services whose containers have a read-only file that was replaced."""
        checked = [
            spec.name
            for spec in project.services
            if any(mount.server_directory for mount in spec.task.container.mounts)
        ]
        if not checked or self._scope.recreates_all:
            return ()
        request = cluster_pb2.LocateDirectoriesRequest(
            project=project.name, dry_run=True, checked_services=checked
        )
        try:
            return (await self._calls.call(request, LocateDirectoriesResponse)).outdated_services
        except DrayError as error:  # the deployment may be what takes them off a broken node
            self._notices.warn(
                f"containers of {', '.join(checked)} may still have files that their server has "
                f"replaced: {error.message}"
            )
            return ()

    async def _refuse_replacements(self, project: ProjectSpec) -> None:
        """Refuse `--no-recreate` if it still replaces a running task."""
        changes = await self._preview(project, resolves_directories=True)
        tasks = (await self._calls.list_tasks(project.name)).tasks
        active = {task.slot.service for task in tasks if not has_ended(task)} & self._scope.kept
        for change in changes:
            if change.kind is ChangeKind.REPLACED and change.service in active:
                paths = (f"{difference.path} has changed" for difference in change.changes)
                raise FailedPrecondition(
                    f"--no-recreate cannot keep the containers of {change.service}: "
                    + next(paths, "its update failed"),
                    hint="omit the flag, or name other services with --no-deps",
                )

    async def _write_release(
        self, project: ProjectSpec, source: ProjectSource | None, read_unix_s: float | None
    ) -> Deployed | DeployNeed:
        submission, scope, request = self._submission, self._scope, self._request
        notices, advisor, files = self._notices, self._advisor, submission.files
        if submission.no_start:
            project, stopped = recreation.hold_idle_services(project, self._deployed)
            for name, replicas in sorted(stopped.items()):
                request.stopped.add(service=name, replicas=replicas)
        is_whole = {spec.name for spec in project.services}.issuperset(files.declared_services)
        request.remove_absent_services = submission.remove_orphans and is_whole
        request.force_replace, request.skip_comparison = scope.recreates_all, submission.no_compare
        request.reruns_exited = not submission.no_start
        kept = {spec.name for spec in scope.others}
        risks = await advisor.find_unprotected_databases(project, kept)
        if source is not None and submission.remembers_notices:
            is_partial = not kept.isdisjoint(files.declared_services)
            source = notices.record_in(source, risks, is_partial=is_partial)
        self._complete_request(source)
        if ClientStep.RENEW_VOLUMES in submission.steps and not self._is_dry_run:
            request.write.dry_run = True  # no volume is deleted for a write that is refused
            await self._write(project, request, self._draft_if_unchanged)
            return DeployNeed(ClientStep.RENEW_VOLUMES, services=tuple(sorted(scope.recreated)))
        # Before the write, which stores them as reported: its response may be lost.
        notices.add(certain := advisor.omit_backed_up_by_default(project.name, risks))
        notices.report()
        result = await self._write(project, request, self._draft_if_unchanged)
        deployed = self._conclude(result, project)
        changes, name = result.reply.services, project.name
        warnings = recreation.list_stale_file_warnings(name, scope.others, changes)
        if read_unix_s is not None and not self._is_dry_run:
            warnings += list_overwritten_changes(
                self._snapshot, name, changes, read_unix_s, is_confidential=files.is_confidential
            )
        for warning in warnings:
            notices.warn(warning)
        kept = {change.service for change in changes if change.kind is ChangeKind.KEPT}
        await advisor.describe_data_changes(project, kept, is_dry_run=self._is_dry_run)
        if certain != risks and not self._is_dry_run:  # now it shows what the defaults cover
            left = await advisor.find_unprotected_databases(project, kept)
            notices.add(risk for risk in left if risk not in certain)
            notices.report()
        return deployed

    async def _write_dependencies(self, project: ProjectSpec) -> Deployed:
        """Write what a one-off run needs. With other files, deployed services stay as they are."""
        name, source, deployed = self._submission.run, self._submission.source, self._deployed
        has_other_files = bool(source and describe_source_change("", self._source, source))
        may_update = not (has_other_files or self._submission.no_recreate)
        needed = {spec.name: spec for spec in project.services if spec.name != name}
        held = await self._hold_dependencies(project) if may_update else ()
        plan = plan_run(project, name, deployed, may_update=may_update, held=held)
        if not may_update:
            await self._start_dependencies(set(needed))
        self._request.is_partial = self._request.reruns_exited = True
        self._complete_request(None if deployed else source)
        result = await self._write(plan.project, self._request, self._draft_if_unchanged)
        for old in deployed.services if deployed and may_update else ():
            is_scaled = needed.get(old.name, old).mode.replicas != old.mode.replicas
            if is_scaled and not (old.is_stopped or old.dray.autoscale):
                self._notices.warn(f"note: {old.name} keeps its number of replicas as deployed")
        self._report_lifecycle(plan.project)
        return self._conclude(result, plan.project, plan.service, warns_of_orphans=may_update)

    async def _start_dependencies(self, needed: set[str]) -> None:
        """Start the stopped ones with the definitions that they were deployed with."""
        request = cluster_pb2.ScaleServicesRequest(project=self._project.name)
        for name, record in services_of(self._snapshot, request.project).items():
            if name in needed and record.stopped_replicas:
                request.scales.add(service=name, replicas=record.stopped_replicas)
        if request.scales and not self._is_dry_run:
            request.write.request_id = id_bytes(self._app.environment.ids.new())
            await self._calls.call(request, ScaleServicesResponse)

    async def _hold_dependencies(self, project: ProjectSpec) -> set[str]:
        """Return the dependencies that run, which only a new image on request may replace."""
        name = self._submission.run
        if self._deployed is None or self._submission.updates_dependencies:
            return set()
        request = cluster_pb2.ListServicesRequest(project=project.name)
        listed = await self._calls.list_all(request, ListServicesResponse, "services")
        held = {spec.name for spec in project.services if spec.name != name} & {
            service.record.spec.name
            for service in listed.services
            if any(slots.state in _MAY_BE_HEALTHY for slots in service.slots)
        }
        if held:
            updated = plan_run(project, name, self._deployed, may_update=True).project
            for change in await self._preview(updated, is_partial=True, resolves_directories=True):
                if change.service in held and change.kind is not ChangeKind.UNCHANGED:
                    self._notices.warn(
                        f"{change.service} differs from the file, and stays as deployed; "
                        f"`dray up {change.service}` updates it"
                    )
        return held

    def _conclude(
        self,
        result: HandlerResult,
        applied: ProjectSpec,
        run: ServiceSpec | None = None,
        *,
        warns_of_orphans: bool = True,
    ) -> Deployed:
        """Report the warnings of a write, and return its outcome."""
        files, reply = self._submission.files, result.reply
        for warning in result.warnings:
            self._notices.warn(warning)
        kept = {change.service for change in reply.services if change.kind is ChangeKind.KEPT}
        is_silent = files.ignores_orphans or not warns_of_orphans
        orphans = () if is_silent else tuple(name for name in self._scope.orphans if name in kept)
        if orphans:
            self._notices.warn(
                f"project {applied.name} still has services that the file does not have: "
                f"{', '.join(orphans)}; they keep running (remove them with --remove-orphans)"
            )
        if files.is_confidential:
            reply = replace(reply, services=tuple(map(hide_values, reply.services)))
        volumes = tuple(volume.key for volume in applied.volumes if volume.local)
        summary = DeployResult(self._deployed is None, self._notices.count_hidden(), volumes, run)
        return Deployed(replace(result, reply=reply, warnings=()), summary, orphans)

    def _complete_request(self, source: ProjectSource | None) -> None:
        request, orphans = self._request, self._scope.orphans
        request.resolves_directories = request.spares_migrations = True
        request.orphans[:] = orphans
        if self._submission.remove_orphans:
            request.removed[:] = [f"services.{name}" for name in orphans]
        if source is not None:
            request.source.CopyFrom(to_proto(source, spec_pb2.ProjectSource))

    def _draft_if_unchanged(
        self, snapshot: Snapshot, wanted: ApplyRequest, context: WriteContext
    ) -> Draft:
        name = wanted.spec.name
        if _read_basis(snapshot, name) != _read_basis(self._snapshot, name):
            raise _ProjectChangedError(f"project {name} was changed during the deployment")
        wanted = replace(wanted, is_for_run=bool(self._submission.run))
        draft = (self._call.draft or apply_project)(snapshot, wanted, self._images.add_to(context))
        key = tag_pins_key(name)  # a pull writes no other key of the project
        revision = snapshot.mod_revisions.get(key, StoreRevision(0))
        compares = (*draft.compares, Compare(key, CompareField.MOD_REVISION, revision))
        return replace(draft, compares=tuple(dict.fromkeys(compares)))

    async def _preview(self, project: ProjectSpec, **flags: bool) -> tuple[ServiceChange, ...]:
        """Return what a write of the project would change."""
        request = cluster_pb2.ApplyProjectRequest()
        request.CopyFrom(self._request)
        request.write.dry_run, request.write.with_risks = True, False
        for flag, value in flags.items():
            setattr(request, flag, value)
        writes = self._app.get(ProjectWriteHandlers)
        reply: ApplyProjectResponse = (
            await writes.apply_spec(request, project, self._call.intent, self._draft_if_unchanged)
        ).reply
        return reply.services

    async def _write(
        self,
        project: ProjectSpec,
        request: cluster_pb2.ApplyProjectRequest,
        draft: ApplyDrafter | None,
    ) -> HandlerResult:
        app, call = self._app, self._call
        call.check()
        if not (
            request.write.dry_run and call.forwards_preview and app.environment.remote_leader()
        ):
            await app.states.update_index()
            return await app.get(ProjectWriteHandlers).apply_spec(
                request, project, call.intent, draft
            )
        request.project.CopyFrom(await asyncio.to_thread(to_proto, project, spec_pb2.ProjectSpec))
        message = await app.peers.call_leader("ApplyProject", request, _PREVIEW_TIMEOUT_S)
        response = await asyncio.to_thread(from_proto, message, ApplyProjectResponse)
        return HandlerResult(response, app.states.current(), response.header.warnings)
