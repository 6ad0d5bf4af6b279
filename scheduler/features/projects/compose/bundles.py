"""Loads the Compose files of `ApplyCompose` and of syncs, and submits them to the pipeline."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from typing import Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.cluster.directories import may_be_directory_volume
from dray.cluster.notices import Importance, group_notices
from dray.compose import Position
from dray.convert import from_proto, refuse_unknown_fields
from dray.deploy.directories.shipping import Shipping
from dray.errors import DrayError, InvalidRequest, RevisionConflict
from dray.model import GitCommit, ProjectSpec
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.projects.compose.bundle import (
    BundleFiles,
    ComposeBundle,
    LoadedBundle,
    hide_production_files,
)
from dray.scheduler.features.projects.compose.loader import BundleLoader
from dray.scheduler.features.projects.pipeline import pipeline
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core.notice_log import parse_notice
from dray.scheduler.features.projects.pipeline.handlers import format_warning
from dray.scheduler.features.projects.pipeline.pipeline import DeployCall, read_release
from dray.scheduler.state.core.lookup import project_spec
from dray.scheduler.state.environment import HandlerResult
from dray.views import (
    ApplyComposeResponse,
    ClientStep,
    DeployNeed,
    DeployNotice,
    ProjectFile,
    ReadRelease,
)

LIST_ITEMS_MAX: Final = 2_000  # of each list in a request; they are decoded on the event loop
_LOADS_MAX: Final = 3  # of one request, while other releases keep coming between


class _OutdatedLoadError(RevisionConflict):
    """Another release has come since the files were loaded."""


class BundleHandlers(Handlers):
    """Deploys bundles on any scheduler, in place of a client: call `load`, then `apply`."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._loader = BundleLoader()

    # It is authorized again for its project, once the files are loaded.
    @Rpc("ApplyCompose", Right.DEPLOY, Routing.LOCAL, rules=Rule.NO_PROJECT)
    async def apply_compose(self, request: cluster_pb2.ApplyComposeRequest) -> HandlerResult:
        """Load the request's files and apply their project, or preview the result."""
        for _ in range(_LOADS_MAX - 1):
            with contextlib.suppress(_OutdatedLoadError):  # the last attempt raises it
                return await self._load_and_apply(request)
        return await self._load_and_apply(request)

    async def _load_and_apply(self, request: cluster_pb2.ApplyComposeRequest) -> HandlerResult:
        bundle, authorize = _parse_bundle(request), CURRENT_CALL.get().authorize_project
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        loaded = await self.load(bundle, request.header.caller, authorize)
        name, source = loaded.project.name, loaded.submission.source
        if source is not None and request.HasField("commit"):
            commit = from_proto(request.commit, GitCommit, name="commit")
            source = dataclasses.replace(source, commit=commit)
        submission = dataclasses.replace(
            loaded.submission, source=source, remove_orphans=request.remove_absent_services
        )
        notices: list[DeployNotice] = []
        call = DeployCall(
            cluster_pb2.ApplyProjectRequest(
                header=request.header,
                write=request.write,
                registry_credentials=request.registry_credentials,
            ),
            dataclasses.replace(intent, method="ApplyProject"),
            notices.append,
            check=lambda: authorize(name),  # the caller may have lost that right since
            forwards_preview=True,
        )
        result = await self.apply(dataclasses.replace(loaded, submission=submission), call)
        applied = result.reply
        fields = {field.name: getattr(applied, field.name) for field in dataclasses.fields(applied)}
        response = ApplyComposeResponse(**fields, project=name)
        return HandlerResult(response, result.state, format_warnings(notices, loaded))

    async def load(
        self, bundle: ComposeBundle, caller: str, authorize: Callable[[str], None]
    ) -> LoadedBundle:
        """Return a bundle's project, without changing anything; a caller's loads run in turn.

        Args:
            authorize: Gets the project's name, and raises if the caller may not change it.

        Raises:
            DrayError: The files have errors or exceed a limit, or `authorize` refused.
        """
        read = ReadRelease()

        def get_deployed(name: str) -> ProjectSpec:
            nonlocal read
            authorize(name)
            snapshot = self._environment.mirror.snapshot
            read = read_release(snapshot, name)
            return project_spec(snapshot, name) if name in snapshot.projects else ProjectSpec(name)

        snapshot = self._environment.mirror.snapshot
        pins = (pin for pin in snapshot.volume_pins.values() if not pin.is_removed)
        bundle = dataclasses.replace(
            bundle,
            has_directories=True,
            stored_volumes=frozenset(p.volume for p in pins if may_be_directory_volume(p.volume)),
            is_tenant=bool(find_tenant(snapshot, parse_user_name(caller), bundle.project_name)),
        )
        loaded = await self._loader.load(bundle, caller, get_deployed)
        submission = dataclasses.replace(loaded.submission, read=loaded.submission.read and read)
        shipped = hide_production_files(bundle, loaded.stand_ins) if loaded.shipments else None
        return dataclasses.replace(loaded, submission=submission, bundle=shipped)

    async def apply(self, loaded: LoadedBundle, call: DeployCall) -> HandlerResult:
        """Run the pipeline, and ship the directories; the reply is an `ApplyProjectResponse`.

        Raises:
            DrayError: It was refused; with file and line if a Compose field is the cause.
        """

        def warn(line: str) -> None:
            label, _, message = line.partition(": ")
            call.notify(DeployNotice(message, label))

        calls = SchedulerCalls(self._app, call.request.header)
        is_dry_run, submission = call.request.write.dry_run, loaded.submission
        files = await asyncio.to_thread(BundleFiles, loaded.bundle or ComposeBundle(()))
        shipping = Shipping(loaded.project.name, loaded.shipments, files, warn)
        first = dataclasses.replace(submission, steps=(ClientStep.UPLOAD,) * bool(loaded.shipments))
        try:
            outcome = await pipeline.deploy(self._app, call, loaded.project, first)
            if outcome == DeployNeed(ClientStep.UPLOAD):
                project = await shipping.keep_equal_trees(calls, loaded.project)
                await shipping.send(calls, is_dry_run=is_dry_run)
                outcome = await pipeline.deploy(self._app, call, project, submission)
            if isinstance(outcome, DeployNeed):
                assert outcome.step is ClientStep.READ_PROJECT, outcome
                text = f"project {loaded.project.name} was changed during the deployment"
                raise _OutdatedLoadError(text, hint="try again")
            if not is_dry_run:
                await shipping.update(calls, loaded.project.volumes)
        except DrayError as error:
            position = _find_position(error.context.get("field", ""), loaded.positions)
            if position is not None and "line" not in error.context:
                error.message = f"{position}: {error.message}"
                parts = {name: str(value) for name, value in dataclasses.asdict(position).items()}
                error.context = {**parts, **error.context}
            raise
        return outcome.result


def format_warnings(notices: list[DeployNotice], loaded: LoadedBundle) -> tuple[str, ...]:
    """Return the notices of a bundle's deployment as the warnings of a response."""
    positions = (_find_position(notice.field, loaded.positions) or "" for notice in notices)
    return tuple(dict.fromkeys(map(format_warning, notices, map(str, positions), strict=True)))


def list_file_warnings(loaded: LoadedBundle) -> tuple[str, ...]:
    """Return the warnings that a bundle has without being deployed."""
    notices = map(parse_notice, loaded.submission.files.notices)
    groups = group_notices(notice for notice in notices if notice.importance > Importance.DETAIL)
    return tuple(format_warning(DeployNotice(text, kind.value.label)) for kind, text in groups)


def _find_position(field: str, positions: Mapping[str, Position]) -> Position | None:
    """Return the position of a field, or of its nearest parent."""
    field = field.partition("[")[0]
    while field and field not in positions:
        field = field.rpartition(".")[0]
    return positions.get(field)


def _parse_bundle(request: cluster_pb2.ApplyComposeRequest) -> ComposeBundle:
    for field, value in request.ListFields():
        if field.is_repeated and len(value) > LIST_ITEMS_MAX:
            message = f"{field.name} has {len(value)} items; the limit is {LIST_ITEMS_MAX}"
            raise InvalidRequest(message, context={"field": field.name})
    options = cluster_pb2.ApplyComposeRequest()
    options.CopyFrom(request)
    options.ClearField("header")  # a newer client may add to it
    refuse_unknown_fields(options, name="request")
    if not request.files:
        raise InvalidRequest("files is empty", context={"field": "files"})
    if request.pull not in ("", "always", "missing"):
        raise InvalidRequest("pull must be always, missing or empty", context={"field": "pull"})
    return ComposeBundle(
        files=tuple(from_proto(file, ProjectFile, name="files") for file in request.files),
        compose_files=tuple(request.compose_files),
        project_name=request.project,
        project_directory=request.project_directory,
        env_files=tuple(request.env_files),
        profiles=tuple(request.profiles),
        variables={pair.key: pair.value for pair in request.variables},
        allow_ignored=request.allow_ignored,
        force_replace=request.force_replace,
        pull=request.pull,
    )
