"""Serves `ImageCalls` inside a scheduler, through the leader."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from dray import views
from dray.api.v1 import cluster_pb2, stream_pb2, types_pb2
from dray.convert import from_proto, to_proto
from dray.scheduler.application.feature import Application
from dray.scheduler.features.cluster.nodes import NodeHandlers
from dray.scheduler.features.images.feature import ImageHandlers
from dray.scheduler.features.projects.reads import ProjectReadHandlers
from dray.scheduler.state.core.lookup import find_project, project_spec
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S

__all__ = ["SchedulerImageCalls"]

_V = TypeVar("_V", views.ListNodesResponse, views.ListTasksResponse)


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

    async def list_nodes(self) -> views.ListNodesResponse:
        """Return all nodes."""
        request = cluster_pb2.ListNodesRequest(header=self.header)
        return await self._list(
            request, self.app.get(NodeHandlers).list_nodes, views.ListNodesResponse, "nodes"
        )

    async def list_tasks(self, project: str, services: Sequence[str]) -> views.ListTasksResponse:
        """Return the tasks of a project's services."""
        request = cluster_pb2.ListTasksRequest(
            header=self.header, project=project, services=services
        )
        return await self._list(
            request, self.app.get(ProjectReadHandlers).list_tasks, views.ListTasksResponse, "tasks"
        )

    async def inspect_images(
        self, node: str, query: views.ImageQuery, *, project: str
    ) -> AsyncGenerator[views.ImageInfo, None]:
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
    ) -> AsyncGenerator[views.FetchImageResponse, None]:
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

    async def _list(
        self,
        request: Any,
        handler: Callable[[Any], Awaitable[HandlerResult]],
        view: type[_V],
        field: str,
    ) -> _V:
        """Return all pages as one; fail without a leader, rather than leave images unpinned."""
        method = view.__name__.removesuffix("Response")
        items: Any = ()
        while True:
            if self.app.environment.is_leader:
                page: _V = (await handler(request)).reply
            else:
                message = await self.app.peers.call_leader(method, request, FORWARD_TIMEOUT_S)
                page = from_proto(message, view)
            items += getattr(page, field)
            if not page.next_page_token:
                return dataclasses.replace(page, **{field: items})
            request.page.page_token = page.next_page_token
