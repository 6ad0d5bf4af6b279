"""Handles the RPCs of syncs, and passes their commits to the ordinary write path."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from dray.access.identity import Identity, IdentityKind
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto, refuse_unknown_fields, to_bytes
from dray.errors import FailedPrecondition, InvalidRequest, Unavailable
from dray.model import EventKind, EventLevel
from dray.names import RequestId, check_project_name, id_bytes
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.projects import ApplyRequest
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.images.lookups import PULL_FAILURE_HINT
from dray.scheduler.features.projects.compose.bundle import ComposeBundle, LoadedBundle
from dray.scheduler.features.projects.compose.bundles import BundleHandlers, format_warnings
from dray.scheduler.features.projects.pipeline.pipeline import DeployCall
from dray.scheduler.features.sync.core import changes
from dray.scheduler.features.sync.core.build_log import BuildLog
from dray.scheduler.features.sync.core.previews.branches import check_deployable
from dray.scheduler.features.sync.core.release import (
    MigrationRunning,
    Release,
    describe_migration_wait,
    draft_release,
)
from dray.scheduler.features.sync.core.remote import check_sync, parse_remote
from dray.scheduler.features.sync.core.rights import authorize_sync, is_admin
from dray.scheduler.features.sync.core.status import describe_build, describe_syncs, limit_lines
from dray.scheduler.features.sync.core.tree import CommitFiles
from dray.scheduler.features.sync.core.updates import (
    SyncChange,
    SyncSettings,
    has_lost_login,
    merge_sync,
)
from dray.scheduler.features.sync.git import check_programs
from dray.scheduler.features.sync.preview_inputs import build_preview_bundle
from dray.scheduler.features.sync.storage import read_credentials
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.build_records import BuildLogRecord
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import build_log_key
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.partial_update import check_changed_names
from dray.views import (
    DeployNotice,
    GetBuildLogResponse,
    ListSyncsResponse,
    SyncCredentials,
    SyncSpec,
    UpdateSyncResponse,
)

_CREDENTIALS_BYTES_MAX: Final = 65_536
_SALT_BYTES: Final = 16
_LOAD_RETRIES_MAX: Final = 60  # one push can start more syncs than the loader queues
_LOAD_RETRY_INTERVAL_S: Final = 1.0
_EVENT_ATTEMPTS_MAX: Final = 10
_EVENT_RETRY_INTERVAL_S: Final = 0.2
# Secrets belong in the cluster, not in git. A preview's data and uptime are not protected.
_HIDDEN_KINDS: Final = frozenset({"stored_secret"})
_HIDDEN_PREVIEW_KINDS: Final = _HIDDEN_KINDS | {"no_backup", "anonymous_database", "outage"}
_DROPPED_RESTART_KINDS: Final = ("no_longer_restarted", "no_longer_retried")


class SyncHandlers(Handlers):
    """One scheduler's API for syncs."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self.app, self.environment = app, app.environment
        self._bundles = app.get(BundleHandlers)
        self.build_logs: dict[str, BuildLog] = {}  # of the running builds, by project

    # The leader accepts it, since it must be able to run it.
    @Rpc("SetSync", Right.DEPLOY, Routing.LEADER, rules=Rule.GRANTS_ACCESS)
    async def set_sync(self, request: cluster_pb2.SetSyncRequest) -> HandlerResult:
        """Add or replace a sync."""
        project = check_project_name(request.project)
        spec, credentials = _parse_settings(request)
        check_sync(spec, credentials)
        await asyncio.to_thread(check_programs, parse_remote(spec.url))

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            if request.replace and not request.user:
                changes.refuse_implicit_user_change(snapshot, project, call)
            settings = SyncSettings(spec, credentials, request.user or call.user, call.user)
            sync = self._build_record(project, settings, call)
            return changes.set_sync(snapshot, sync, call, may_replace=request.replace)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("UpdateSync", Right.DEPLOY, Routing.LEADER, rules=Rule.GRANTS_ACCESS)
    async def update_sync(self, request: cluster_pb2.UpdateSyncRequest) -> HandlerResult:
        """Change the named options of a sync."""
        check_changed_names(request.changed, SyncSpec, SyncCredentials)
        change = SyncChange(*_parse_settings(request), request.changed, request.user)
        if "url" in change.changed:
            await asyncio.to_thread(check_programs, parse_remote(change.spec.url))
        warnings = set()

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            old = changes.find_sync(snapshot, request.project)
            stored = read_credentials(self.environment.sealer, old)
            settings = merge_sync(snapshot, old, stored, change, call.user)
            check_sync(settings.spec, settings.credentials)
            if has_lost_login(stored, settings.credentials, change):
                warnings.add("the new URL is on another server, so the sync's login was removed")
            sync = self._build_record(old.project, settings, call)
            drafted = changes.set_sync(snapshot, sync, call, may_replace=True)
            return replace(drafted, reply=UpdateSyncResponse())

        return (await self._writer.commit_or_dry_run(request, draft)).with_warnings(warnings)

    def _build_record(self, project: str, settings: SyncSettings, call: WriteContext) -> SyncRecord:
        if len(credentials := to_bytes(settings.credentials)) > _CREDENTIALS_BYTES_MAX:
            raise InvalidRequest(f"the credentials exceed {_CREDENTIALS_BYTES_MAX:,} bytes")
        sync = SyncRecord(
            project,
            settings.spec,
            call.request_id,
            settings.user,
            credentials=credentials,
            salt=self.environment.random_bytes(_SALT_BYTES),
            credentials_user=settings.credentials_user,
            has_webhook=bool(settings.credentials.webhook_secret),
        )
        return self.environment.sealer.seal(sync)

    @Rpc("ListSyncs", Right.READ, Routing.PREFER_LEADER)
    async def list_syncs(self, request: cluster_pb2.ListSyncsRequest) -> HandlerResult:
        """List syncs with their states."""
        state = self._states.current()
        syncs = await asyncio.to_thread(describe_syncs, state, request.project)
        return HandlerResult(ListSyncsResponse(syncs=syncs), state)

    @Rpc("GetBuildLog", Right.READ, Routing.PREFER_LEADER)
    async def get_build_log(self, request: cluster_pb2.GetBuildLogRequest) -> HandlerResult:
        """Return the log of a sync's latest build, from the leader's memory while it runs."""
        state = self._states.current()
        build = describe_build(changes.find_sync(state.snapshot, request.project))
        if build is None:
            return HandlerResult(GetBuildLogResponse(), state)
        log = self.build_logs.get(request.project)
        if log is None and (
            item := (await self.environment.store.get(build_log_key(request.project))).item
        ):
            log = BuildLog.from_record(decode_as(item, BuildLogRecord))
        text, cursor = "", request.cursor
        if log is not None and log.started_unix_s == build.started_unix_s:
            text, cursor = log.read(cursor)
        return HandlerResult(GetBuildLogResponse(build=build, text=text, cursor=cursor), state)

    @Rpc("PauseSync", Right.DEPLOY)
    async def pause_sync(self, request: cluster_pb2.PauseSyncRequest) -> HandlerResult:
        """Pause or resume a sync."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return changes.pause_sync(snapshot, request.project, call, is_paused=request.is_paused)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RunSync", Right.DEPLOY)
    async def run_sync(self, request: cluster_pb2.RunSyncRequest) -> HandlerResult:
        """Request a run of a sync."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return changes.run_sync(snapshot, request.project, call, force=request.force)

        return await self._writer.commit_or_dry_run(request, draft)

    @Rpc("RemoveSync", Right.DEPLOY)
    async def remove_sync(self, request: cluster_pb2.RemoveSyncRequest) -> HandlerResult:
        """Remove a sync."""

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            return changes.remove_sync(snapshot, request.project, call)

        return await self._writer.commit_or_dry_run(request, draft)

    # --- for the leader's loop ---

    async def check_migrations(self, sync: SyncRecord, commit: str) -> None:
        """Raise `MigrationRunning` if a commit has to wait."""
        await self._states.update_index()
        self._refuse_during_migration(sync, commit)

    async def load_commit(
        self, sync: SyncRecord, credentials: SyncCredentials, tree: CommitFiles
    ) -> LoadedBundle:
        """Load the project of a commit, without any variable of the manager."""
        spec = sync.spec
        bundle = ComposeBundle(
            tree.files,
            spec.files,
            sync.project,
            env_files=spec.env_files,
            profiles=spec.profiles,
            allow_ignored=spec.allow_ignored,
            omitted=tree.omitted,
            entries=tree.entries,
            age_key=credentials.age_key,
        )
        if sync.preview:
            check_deployable(self.environment.mirror.snapshot, sync)
            bundle = build_preview_bundle(self.environment.mirror.snapshot, sync, bundle)
        # Other users' syncs share that user's one worker, so that they cannot occupy all.
        user = authorize_sync(self.environment.mirror.snapshot, sync)
        queue = f"sync {sync.project}" if is_admin(user) else format_caller(sync)
        load = partial(self._bundles.load, bundle, queue, partial(self._authorize, sync))
        for _ in range(_LOAD_RETRIES_MAX):
            with contextlib.suppress(Unavailable):  # the last attempt raises it
                return await load()
            await self.environment.clock.sleep(_LOAD_RETRY_INTERVAL_S)
        return await load()

    async def apply_commit(
        self, release: Release, credentials: SyncCredentials, loaded: LoadedBundle
    ) -> None:
        """Apply a loaded commit in the name of the sync's user."""
        request_id = RequestId(self.environment.ids.new())
        request = cluster_pb2.ApplyProjectRequest()
        request.header.caller = format_caller(release.sync)
        request.write.request_id = id_bytes(request_id)
        intent = WriteIntent.from_request(request_id, request)
        for registry, login in credentials.registry_logins:
            request.registry_credentials.add(registry=registry, auth=login.encode())

        notices: list[DeployNotice] = []

        def check() -> None:
            self._authorize(release.sync, release.sync.project)
            self._refuse_during_migration(release.sync, release.deployment.commit)

        def draft(snapshot: Snapshot, wanted: ApplyRequest, call: WriteContext) -> Draft:
            hidden = _HIDDEN_PREVIEW_KINDS if release.sync.preview else _HIDDEN_KINDS
            shown = [notice for notice in notices if notice.kind not in hidden]
            warnings = limit_lines(format_warnings(shown, loaded))
            deployment = replace(release.deployment, warnings=warnings)
            # `check` decides that, since a forced run does not wait.
            wanted = replace(wanted, spares_migrations=False)
            return draft_release(replace(release, deployment=deployment), snapshot, wanted, call)

        try:
            call = DeployCall(request, intent, notices.append, check=check, draft=draft)
            await self._bundles.apply(loaded, call)
        except FailedPrecondition as error:
            if error.hint == PULL_FAILURE_HINT:
                error.hint = _advise_on_pull(release.sync)
            raise
        dropped = [notice.message for notice in notices if notice.kind in _DROPPED_RESTART_KINDS]
        await self._report_dropped_restarts(release, dropped)

    async def _report_dropped_restarts(self, release: Release, notes: Sequence[str]) -> None:
        """Store the notes as events, since no user watches a sync's deployment."""
        environment, project = self.environment, release.sync.project
        events = [
            EventDraft(EventKind.PROJECT, EventLevel.WARNING, project, note, "restart dropped")
            for note in notes
        ]
        for _ in range(_EVENT_ATTEMPTS_MAX if events else 0):  # the leader's rounds add events too
            snapshot, now_unix_s = environment.mirror.snapshot, environment.clock.unix_s()
            store = environment.store
            if await commit_with_events(store, snapshot, release.fence, now_unix_s, (), events):
                return
            await environment.clock.sleep(_EVENT_RETRY_INTERVAL_S)

    def _refuse_during_migration(self, sync: SyncRecord, commit: str) -> None:
        if reason := describe_migration_wait(self._states.current(), sync, commit):
            raise MigrationRunning(reason)

    def _authorize(self, sync: SyncRecord, project: str) -> None:
        assert project == sync.project
        authorize_sync(self.environment.mirror.snapshot, sync)


def _advise_on_pull(sync: SyncRecord) -> str:
    """Return the hint for an image that cannot be pulled. A preview has its parent's logins."""
    rule = "a preview uses no image that only a node has, so " if sync.preview else ""
    project = sync.preview.parent if sync.preview else sync.project
    return (
        f"{rule}push the image or correct its name; for a new login, run "
        f"`dray sync set {project} --registry-auth REGISTRY`"
    )


def _parse_settings(
    request: cluster_pb2.SetSyncRequest | cluster_pb2.UpdateSyncRequest,
) -> tuple[SyncSpec, SyncCredentials]:
    refuse_unknown_fields(request.spec, name="spec")
    refuse_unknown_fields(request.credentials, name="credentials")
    spec = from_proto(request.spec, SyncSpec, name="spec")
    return spec, from_proto(request.credentials, SyncCredentials, name="credentials")


def format_caller(sync: SyncRecord) -> str:
    """Return the caller in whose name a sync acts."""
    return Identity(IdentityKind.USER, sync.user).uri() if sync.user else ""
