"""Handles the RPCs that read projects, services and tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Final

from dray.api.v1 import cluster_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import to_bytes
from dray.errors import DrayError, InvalidRequest, NotFound
from dray.model import (
    ContentKind,
    ServiceKey,
    ServiceRecord,
    SlotKey,
)
from dray.names import ID_BYTES, TaskId, id_text
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.visibility import TenantScope
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.lost_builds import UNKNOWN_BUILD_WARNING, find_lost_builds
from dray.scheduler.features.projects.core.releases import describe_releases
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.state.core.changes import list_revision_changes
from dray.scheduler.state.core.cluster import ClusterState, estimate_ports_bytes
from dray.scheduler.state.core.lookup import (
    find_node,
    find_project,
    find_revision,
    find_service,
    revisions_of,
)
from dray.scheduler.state.core.outcomes import RevisionOutcomes, observed_outcome
from dray.scheduler.state.core.task_history import task_history
from dray.scheduler.state.environment import HandlerResult
from dray.views import (
    DiffRevisionsResponse,
    GetConfigResponse,
    GetServiceResponse,
    GetTaskResponse,
    ImageConfig,
    ImageInfo,
    ImageLookup,
    ImageQuery,
    ListProjectsResponse,
    ListReleasesResponse,
    ListRevisionsResponse,
    ListServicesResponse,
    ListTasksResponse,
    Task,
)

_IMAGE_CONFIG_TIMEOUT_S: Final = 1.5


def _check_task_visible(response: cluster_pb2.GetTaskResponse, tenant: TenantScope) -> None:
    """Hide another project's task: the request names no project that could be authorized."""
    if not tenant.has_project(response.task.slot.project):
        raise NotFound(f"there is no task {id_text(response.task.task_id)}", hint="see `dray ps`")


class ProjectReadHandlers(Handlers):
    """The RPCs that list projects and their parts."""

    # Not a mere read: files that travel with a project are configs, too.
    @Rpc("GetConfig", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def get_config(self, request: cluster_pb2.GetConfigRequest) -> HandlerResult:
        """Return the content of a config."""
        state = self._states.current()
        find_project(state.snapshot, request.project)
        contents = ProjectContentStore(self._environment)
        content = await contents.read_content(request.project, ContentKind.CONFIG, request.config)
        if content is None:
            raise NotFound(f"project {request.project} has no config {request.config[:100]!r}")
        return HandlerResult(GetConfigResponse(content=content), state)

    @Rpc("ListProjects", Right.READ, Routing.PREFER_LEADER)
    async def list_projects(self, request: cluster_pb2.ListProjectsRequest) -> HandlerResult:
        """Return projects by name."""
        page = self._app.paginator.paginate(request, lambda state: sorted(state.snapshot.projects))
        projects = await self._states.run_in_thread_if_large(
            page.state, lambda state: tuple(map(state.project_view, page.items))
        )
        return HandlerResult(
            ListProjectsResponse(projects=projects, next_page_token=page.next_token), page.state
        )

    @Rpc("GetService", Right.READ, Routing.PREFER_LEADER)
    async def get_service(self, request: cluster_pb2.GetServiceRequest) -> HandlerResult:
        """Return one service with its newest revision, or a kept one."""
        state = self._states.current()
        record = find_service(state.snapshot, request.project, request.service)
        if request.HasField("revision"):
            record = find_revision(state.snapshot, record, request.revision)
        return HandlerResult(GetServiceResponse(service=state.service_view(record)), state)

    @Rpc("ListServices", Right.READ, Routing.PREFER_LEADER)
    async def list_services(self, request: cluster_pb2.ListServicesRequest) -> HandlerResult:
        """Return services by project and name."""
        project = request.project

        def keys(state: ClusterState) -> list[ServiceKey]:
            services = state.snapshot.services
            return sorted(key for key in services if not project or key.project == project)

        def size(state: ClusterState, key: ServiceKey) -> int:
            return len(to_bytes(state.snapshot.services[key]))

        page = self._app.paginator.paginate(request, keys, size)
        services = page.state.snapshot.services
        views = tuple(page.state.service_view(services[key]) for key in page.items)
        return HandlerResult(
            ListServicesResponse(services=views, next_page_token=page.next_token), page.state
        )

    @Rpc("ListRevisions", Right.READ, Routing.PREFER_LEADER)
    async def list_revisions(self, request: cluster_pb2.ListRevisionsRequest) -> HandlerResult:
        """Return a service's kept revisions, newest first."""

        def kept(state: ClusterState) -> list[ServiceRecord]:
            newest = find_service(state.snapshot, request.project, request.service)
            return RevisionOutcomes(
                state.snapshot, partial(observed_outcome, state)
            ).revision_history(newest)

        page = self._app.paginator.paginate(request, kept, lambda _, record: len(to_bytes(record)))
        checked = kept(page.state) if request.with_image_check else ()
        lost = await find_lost_builds(self._environment, checked)
        reply = ListRevisionsResponse(
            revisions=page.items,
            next_page_token=page.next_token,
            without_image=tuple(record.revision for record in lost or ()),
        )
        warnings = [UNKNOWN_BUILD_WARNING] if lost is None else []
        return HandlerResult(reply, page.state).with_warnings(warnings)

    @Rpc("ListReleases", Right.READ, Routing.PREFER_LEADER)
    async def list_releases(self, request: cluster_pb2.ListReleasesRequest) -> HandlerResult:
        """Return a project's kept releases, newest first."""
        state = self._states.current()
        find_project(state.snapshot, request.project)
        releases = await asyncio.to_thread(describe_releases, state, request.project)
        page = self._app.paginator.paginate(request, lambda _: releases)
        reply = ListReleasesResponse(releases=page.items, next_page_token=page.next_token)
        return HandlerResult(reply, state)

    @Rpc("DiffRevisions", Right.READ)
    async def diff_revisions(self, request: cluster_pb2.DiffRevisionsRequest) -> HandlerResult:
        """Return the differences between two revisions of a service."""
        state = self._states.current()
        newest = find_service(state.snapshot, request.project, request.service)
        to = newest
        if request.HasField("to_revision"):
            to = find_revision(state.snapshot, newest, request.to_revision)
        history = revisions_of(state.snapshot, newest)
        older = [revision for revision in history if revision.revision < to.revision]
        if request.HasField("from_revision"):
            before = find_revision(state.snapshot, newest, request.from_revision)
        elif older:
            before = older[0]
        else:
            raise NotFound(
                f"no kept revision of {request.project}/{request.service} is older than "
                f"{to.revision}",
                hint="see `dray history`",
            )
        changes = list_revision_changes(before, to, history)
        reply = DiffRevisionsResponse(
            from_revision=before.revision, to_revision=to.revision, changes=changes
        )
        return HandlerResult(reply, state)

    @Rpc("GetTask", Right.READ, Routing.PREFER_LEADER, check_tenant=_check_task_visible)
    async def get_task(self, request: cluster_pb2.GetTaskRequest) -> HandlerResult:
        """Return one task."""
        if len(request.task_id) != ID_BYTES:
            raise InvalidRequest("task_id must have 16 bytes", context={"field": "task_id"})
        state = self._states.current()
        task_id = TaskId(id_text(request.task_id))
        assigned = state.task_index.find_task(task_id)
        if assigned is None:
            raise NotFound(f"there is no task {task_id}", hint="see `dray ps`")
        task = state.task_view(assigned, with_usage=True)
        config = await self._fetch_image_config(task) if request.with_image_config else None
        return HandlerResult(GetTaskResponse(task=task, image_config=config), state)

    async def _fetch_image_config(self, task: Task) -> ImageConfig | None:
        if task.node_id is None or task.observed is None or not task.observed.image_digest:
            return None
        lookup = ImageLookup(task.image, task.observed.image_digest, with_config=True)
        request = OpenRelay(inspect_images=ImageQuery((lookup,)))
        with contextlib.suppress(DrayError, TimeoutError):  # the task is returned without it
            async with (
                asyncio.timeout(_IMAGE_CONFIG_TIMEOUT_S),
                self._environment.relays.open(task.node_id, request) as relay,
            ):
                configs = [m.config async for m in relay.output() if isinstance(m, ImageInfo)]
                return next(iter(configs), None)
        return None

    @Rpc("ListTasks", Right.READ, Routing.PREFER_LEADER, rules=Rule.OWN_NODE)
    async def list_tasks(self, request: cluster_pb2.ListTasksRequest) -> HandlerResult:
        """Return tasks by slot."""
        page = self._app.paginator.paginate(
            request,
            lambda state: _matching_tasks(state, request),
            lambda state, item: (
                0 if isinstance(item, Task) else estimate_ports_bytes(state.ports_of(item))
            ),
        )
        usage = request.with_usage
        tasks = tuple(
            item if isinstance(item, Task) else page.state.slot_view(item, with_usage=usage)
            for item in page.items
        )
        return HandlerResult(
            ListTasksResponse(tasks=tasks, next_page_token=page.next_token), page.state
        )


def _matching_tasks(
    state: ClusterState, request: cluster_pb2.ListTasksRequest
) -> Iterator[AssignedTask | SlotKey | Task]:
    """Yield tasks, slots without one and history, one by one: a page takes as many as it needs."""
    if request.project:
        find_project(state.snapshot, request.project)
    keys, wanted = state.service_keys(request.project), frozenset(request.services)
    if request.project:
        for name in sorted(wanted - {key.service for key in keys}):
            find_service(state.snapshot, request.project, name)
    node_id = find_node(state.snapshot, request.node).node_id if request.node else None
    for key in keys:
        if wanted and key.service not in wanted:
            continue
        items: list[AssignedTask | SlotKey | Task] = [
            *state.slots_of(key, with_ended=request.with_ended)
        ]
        if request.with_history:
            items = sorted((*items, *task_history(state, key)), key=_slot_of)
        for item in items:
            if node_id is None or (not isinstance(item, SlotKey) and item.node_id == node_id):
                yield item


def _slot_of(item: AssignedTask | SlotKey | Task) -> SlotKey:
    if isinstance(item, SlotKey):
        return item
    return item.slot if isinstance(item, Task) else item.task.slot
