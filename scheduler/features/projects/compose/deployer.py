"""Deploys bundles: loads one, pins its images, and applies it like any other project."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dray import views
from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, spec_pb2, stream_pb2, types_pb2
from dray.cluster.directories import may_be_directory_volume
from dray.cluster.notices import Notice, format_notices
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.deploy.directories.shipping import Shipping
from dray.deploy.images.image_pins import pin_images
from dray.deploy.images.prepull import prepull_images
from dray.deploy.images.previous_images import list_running_images
from dray.deploy.images.rebuilt_tags import describe_rebuilds, find_rebuilds
from dray.errors import DrayError, InvalidRequest
from dray.model import ProjectSpec
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import CURRENT_CALL, Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.rules.kept_secrets import list_filled_keys
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.cluster.nodes import NodeHandlers
from dray.scheduler.features.images.feature import ImageHandlers
from dray.scheduler.features.projects.compose.bundle import BundleFiles, ComposeBundle, LoadedBundle
from dray.scheduler.features.projects.compose.directories import SchedulerDirectoryCalls
from dray.scheduler.features.projects.compose.loader import BundleLoader
from dray.scheduler.features.projects.reads import ProjectReadHandlers
from dray.scheduler.features.projects.writes import ApplyDrafter, ProjectWriteHandlers
from dray.scheduler.state.core.lookup import find_project, project_spec
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S
from dray.views import ApplyComposeResponse, ApplyProjectResponse, ProjectFile

LIST_ITEMS_MAX: Final = 2_000  # of each list in a request; they are decoded on the event loop
_DRY_RUN_TIMEOUT_S: Final = 15.0
_PULL_TIMEOUT_S: Final = 300.0  # then the rollout starts anyway; clients allow 400 s for the call


class ComposeDeployer(Handlers):
    """Deploys bundles on any scheduler: call `load`, then `apply`.

    Each takes `authorize`, which gets the project's name and raises if the caller may not change
    it. Both can take seconds, in which the caller may lose that right.
    """

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._loader = BundleLoader()

    # It is authorized again for its project, once the files are loaded.
    @Rpc("ApplyCompose", Right.DEPLOY, Routing.LOCAL, rules=Rule.NO_PROJECT)
    async def apply_compose(self, request: cluster_pb2.ApplyComposeRequest) -> HandlerResult:
        """Load the request's files and apply their project, or preview the result."""
        bundle = _parse_bundle(request)
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        options = cluster_pb2.ApplyProjectRequest(
            header=request.header,
            write=request.write,
            remove_absent_services=request.remove_absent_services,
            registry_credentials=request.registry_credentials,
            force_replace=request.force_replace,
            spares_migrations=True,
        )
        authorize_project = CURRENT_CALL.get().authorize_project
        loaded = await self.load(bundle, request.header.caller, authorize_project)
        result = await self.apply(
            loaded, options, dataclasses.replace(intent, method="ApplyProject"), authorize_project
        )
        applied = result.reply
        fields = {field.name: getattr(applied, field.name) for field in dataclasses.fields(applied)}
        response = ApplyComposeResponse(**fields, project=loaded.project.name)
        return dataclasses.replace(result, reply=response)

    async def load(
        self, bundle: ComposeBundle, caller: str, authorize: Callable[[str], None]
    ) -> LoadedBundle:
        """Return a bundle's project, without changing anything; a caller's loads run in turn.

        Raises:
            DrayError: The files have errors or exceed a limit, or `authorize` refused.
        """

        def get_deployed(name: str) -> tuple[ProjectSpec, frozenset[str]]:
            authorize(name)
            snapshot = self._environment.mirror.snapshot
            spec = project_spec(snapshot, name) if name in snapshot.projects else ProjectSpec(name)
            return spec, list_filled_keys(snapshot, name, parse_user_name(caller))

        snapshot = self._environment.mirror.snapshot
        pins = (pin for pin in snapshot.volume_pins.values() if not pin.is_removed)
        bundle = dataclasses.replace(
            bundle,
            has_directories=True,
            stored_volumes=frozenset(p.volume for p in pins if may_be_directory_volume(p.volume)),
            is_tenant=find_tenant(snapshot, parse_user_name(caller)) is not None,
        )
        loaded = await self._loader.load(bundle, caller, get_deployed)
        return dataclasses.replace(loaded, bundle=bundle if loaded.shipments else None)

    async def apply(
        self,
        loaded: LoadedBundle,
        request: cluster_pb2.ApplyProjectRequest,
        intent: WriteIntent,
        authorize: Callable[[str], None],
        draft_apply: ApplyDrafter | None = None,
    ) -> HandlerResult:
        """Pin and pull a project's images and apply it; the reply is an `ApplyProjectResponse`.

        Args:
            request: The caller and the options. Its `project` is set here, and so is an absent
                `source`.
            intent: Makes it idempotent; its method is "ApplyProject".
            authorize: See the class.
            draft_apply: As in `ProjectWriteHandlers.apply_spec`.

        Raises:
            DrayError: It was refused; with file and line if a Compose field is the cause.
        """
        request.project.name = loaded.project.name
        request.orphans[:] = loaded.orphans
        request.resolves_directories = request.reruns_exited = True
        if not request.HasField("source"):
            request.source.CopyFrom(to_proto(loaded.source, spec_pb2.ProjectSource))
        image_warnings: list[str] = []
        notes: list[str] = []
        calls, is_dry_run = (
            SchedulerDirectoryCalls(self._app, request.header),
            request.write.dry_run,
        )
        files = await asyncio.to_thread(BundleFiles, loaded.bundle or ComposeBundle(()))
        shipping = Shipping(loaded.project.name, loaded.shipments, files, notes.append)
        try:
            # A retry must get the first result, even if the registry is down by now.
            result = None if request.write.dry_run else await self._writer.find_result(intent)
            if result is None:
                project = await self._prepare_images(loaded, request, image_warnings)
                project = await shipping.keep_equal_trees(calls, project)
                await shipping.send(calls, is_dry_run=is_dry_run)
                authorize(project.name)
                result = await self._apply_project(request, project, intent, draft_apply)
            if not is_dry_run:
                await shipping.update(calls, loaded.project.volumes)
        except DrayError as error:
            _add_position(error, loaded)
            raise
        notes = [note.removeprefix("warning: ") for note in notes]
        warnings = (*result.warnings, *loaded.warnings, *image_warnings, *notes)
        return dataclasses.replace(result, warnings=warnings)

    async def _prepare_images(
        self,
        loaded: LoadedBundle,
        request: cluster_pb2.ApplyProjectRequest,
        warnings: list[str],
    ) -> ProjectSpec:
        """Pin the images, and pull the new ones: a misspelt tag must not stop a container."""
        calls, clock = SchedulerImageCalls(self._app, request.header), self._environment.clock
        logins = {login.registry: login.auth for login in request.registry_credentials}
        notices: list[Notice] = []
        project = await pin_images(
            calls, loaded.project, logins, notices.append, pull=loaded.pull, clock=clock
        )
        snapshot = self._environment.mirror.snapshot
        if project.name in snapshot.projects:
            deployed = project_spec(snapshot, project.name)
            rebuilds = await find_rebuilds(calls, project.services, deployed)
            notices += describe_rebuilds(rebuilds)
            for image in list_running_images(rebuilds):
                request.write.running_images.add(**image._asdict())
        warnings += format_notices(notices, is_labelled=False)
        if not request.write.dry_run:
            warnings += await prepull_images(calls, None, project, logins, _PULL_TIMEOUT_S)
        return project

    async def _apply_project(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        project: ProjectSpec,
        intent: WriteIntent,
        draft_apply: ApplyDrafter | None,
    ) -> HandlerResult:
        if not request.write.dry_run or self._environment.remote_leader() is None:
            await self._states.update_index()
            return await self._app.get(ProjectWriteHandlers).apply_spec(
                request, project, intent, draft_apply
            )
        request.project.CopyFrom(await asyncio.to_thread(to_proto, project, spec_pb2.ProjectSpec))
        message = await self._app.peers.call_leader("ApplyProject", request, _DRY_RUN_TIMEOUT_S)
        response = await asyncio.to_thread(from_proto, message, ApplyProjectResponse)
        return HandlerResult(response, self._states.current(), response.header.warnings)


def _add_position(error: DrayError, loaded: LoadedBundle) -> None:
    """Add the position of the field that an error names, or of its nearest parent."""
    field = error.context.get("field", "").partition("[")[0]
    while field and field not in loaded.positions:
        field = field.rpartition(".")[0]
    if field:
        position = loaded.positions[field]
        error.message = f"{position}: {error.message}"
        parts = {name: str(value) for name, value in dataclasses.asdict(position).items()}
        error.context = {**parts, **error.context}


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


@dataclass(frozen=True, slots=True)
class SchedulerImageCalls:
    """The calls, for the already authorized caller in `header`."""

    app: Application
    header: types_pb2.RequestHeader

    async def get_project(self, project: str, **_options: bool) -> views.GetProjectResponse:
        """Return a project's spec."""
        snapshot = self.app.environment.mirror.snapshot
        find_project(snapshot, project)
        return views.GetProjectResponse(spec=project_spec(snapshot, project))

    async def list_tag_pins(self, project: str) -> views.ListTagPinsResponse:
        """Return what a project's tags mean."""
        pins = self.app.environment.mirror.snapshot.tag_pins.get(project, ())
        return views.ListTagPinsResponse(pins=pins)

    async def list_nodes(self) -> views.ListNodesResponse:
        """Return all nodes."""
        request = cluster_pb2.ListNodesRequest(header=self.header)
        return await self._list(
            request, self.app.get(NodeHandlers).list_nodes, views.ListNodesResponse, "nodes"
        )

    async def list_tasks(
        self, project: str, services: Sequence[str], *, with_history: bool = False
    ) -> views.ListTasksResponse:
        """Return the tasks of a project's services."""
        request = cluster_pb2.ListTasksRequest(
            header=self.header, project=project, services=services, with_history=with_history
        )
        return await self._list(
            request, self.app.get(ProjectReadHandlers).list_tasks, views.ListTasksResponse, "tasks"
        )

    async def list_revisions(
        self, project: str, service: str, *, with_image_check: bool
    ) -> views.ListRevisionsResponse:
        """Return a service's revisions, newest first."""
        request = cluster_pb2.ListRevisionsRequest(
            header=self.header, project=project, service=service, with_image_check=with_image_check
        )
        handler = self.app.get(ProjectReadHandlers).list_revisions
        return await self._list(request, handler, views.ListRevisionsResponse, "revisions")

    async def inspect_images(
        self, node: str, query: views.ImageQuery, *, project: str
    ) -> AsyncGenerator[views.ImageInfo]:
        """Have a node look images up."""
        request = cluster_pb2.InspectImagesRequest(
            header=self.header,
            node=node,
            query=to_proto(query, stream_pb2.ImageQuery),
            project=project,
        )
        async for response in self._stream(request, self.app.get(ImageHandlers).inspect_images):
            yield from_proto(response, views.InspectImagesResponse).image

    async def fetch_image(
        self, node: str, image: views.ImageFetch, *, project: str
    ) -> AsyncGenerator[views.FetchImageResponse]:
        """Have a node pull an image."""
        request = cluster_pb2.FetchImageRequest(
            header=self.header,
            node=node,
            image=to_proto(image, stream_pb2.ImageFetch),
            project=project,
        )
        async for response in self._stream(request, self.app.get(ImageHandlers).fetch_image):
            yield from_proto(response, views.FetchImageResponse)

    def _stream(
        self, request: Any, handler: Callable[[Any], AsyncIterator[Any]]
    ) -> AsyncIterator[Any]:
        if (leader := self.app.environment.remote_leader()) is None:
            return handler(request)
        method = request.DESCRIPTOR.name.removesuffix("Request")
        return self.app.peers.stream_from_leader(method, request, leader)

    async def _list[
        V: (views.ListNodesResponse, views.ListTasksResponse, views.ListRevisionsResponse)
    ](
        self,
        request: Any,
        handler: Callable[[Any], Awaitable[HandlerResult]],
        view: type[V],
        field: str,
    ) -> V:
        """Return all pages as one; fail without a leader, rather than leave images unpinned."""
        method = view.__name__.removesuffix("Response")
        items: Any = ()
        while True:
            if self.app.environment.is_leader:
                page: V = (await handler(request)).reply
            else:
                message = await self.app.peers.call_leader(method, request, FORWARD_TIMEOUT_S)
                page = from_proto(message, view)
            items += getattr(page, field)
            if not page.next_page_token:
                return dataclasses.replace(page, **{field: items})
            request.page.page_token = page.next_page_token
