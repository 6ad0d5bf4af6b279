"""Lets the pipeline make the API's calls for its caller, here or on the leader."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from dray import views
from dray.access.identity import Identity, parse_user_name
from dray.api.v1 import cluster_pb2, spec_pb2, stream_pb2, types_pb2
from dray.convert import CHUNK_BYTES_MAX, from_proto, to_proto
from dray.errors import DrayError
from dray.images import is_sent
from dray.model import VolumeSpec
from dray.scheduler.access.core.permissions import Caller, Right
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Application
from dray.scheduler.application.rpc import Routing, Rpc, list_rpcs
from dray.scheduler.commands.writer import LEADER_QUERY_TIMEOUT_S
from dray.scheduler.nodes.relays import RELAY_TENANT


def _index_handlers(app: Application) -> dict[str, tuple[Rpc, Callable[..., Any]]]:
    return {
        rpc.method: (rpc, getattr(app.get(handlers), name))
        for feature in app.features
        for handlers in feature.handlers
        for rpc, name in list_rpcs(handlers)
    }


@dataclass(frozen=True, slots=True)
class SchedulerCalls:
    """The calls of the caller in `header`, who may deploy the project that they name.

    It has the methods of `NodeCalls` and `DirectoryCalls`.
    """

    app: Application
    header: types_pb2.RequestHeader

    async def call[V](self, request: Any, view: type[V], *, is_advice: bool = False) -> V:
        """Make a unary call.

        Args:
            is_advice: A read is served from the store if the leader does not respond at once.

        Raises:
            DrayError: It was refused, or it needs the leader and there is none.
        """
        rpc, handler = self._find_handler(request)
        environment = self.app.environment
        if rpc.right is Right.OPERATE:  # the right to deploy includes the others that are used
            user = environment.mirror.snapshot.users.get(parse_user_name(self.header.caller))
            rpc.authorize(Caller(Identity.parse(self.header.caller), user), "")
        if not environment.is_leader and rpc.routing not in (Routing.ANY, Routing.LOCAL):
            may_fall_back = is_advice and rpc.routing is Routing.PREFER_LEADER
            timeout_s = LEADER_QUERY_TIMEOUT_S if may_fall_back else rpc.forward_timeout_s
            try:
                message = await self.app.peers.call_leader(rpc.method, request, timeout_s)
                return from_proto(message, view)
            except DrayError as error:
                if not (may_fall_back and error.retryable):
                    raise
        reply: V = (await handler(request)).reply
        return reply

    async def list_all[V](
        self, request: Any, view: type[V], field: str, *, is_advice: bool = False
    ) -> V:
        """Return all pages of a list as one."""
        items: Any = ()
        while True:
            page: Any = await self.call(request, view, is_advice=is_advice)
            items += getattr(page, field)
            if not page.next_page_token:
                merged: V = dataclasses.replace(page, **{field: items})
                return merged
            request.page.page_token = page.next_page_token

    async def stream[V](self, request: Any, view: type[V]) -> AsyncGenerator[V]:
        """Make a call that the leader answers with a stream."""
        rpc, handler = self._find_handler(request)
        snapshot = self.app.environment.mirror.snapshot
        if tenant := find_tenant(snapshot, parse_user_name(self.header.caller)):
            RELAY_TENANT.set(tenant.name)  # its share of the relays holds in a unary call too
        leader = self.app.environment.remote_leader()
        peers = self.app.peers
        responses = peers.stream_from_leader(rpc.method, request, leader) if leader else None
        async for response in responses or handler(request):
            yield from_proto(response, view)

    async def upload[V](self, opened: Any, archive: AsyncIterable[bytes], view: type[V]) -> V:
        """Send an archive through the leader."""
        rpc, handler = self._find_handler(opened)
        request_type = getattr(cluster_pb2, f"{rpc.method}Request")

        async def split() -> AsyncIterator[Any]:
            async for piece in archive:
                for start in range(0, len(piece), CHUNK_BYTES_MAX):
                    yield request_type(archive=piece[start : start + CHUNK_BYTES_MAX])

        async def ignore_headers() -> None:
            """Nobody waits for them."""

        if (leader := self.app.environment.remote_leader()) is None:
            return from_proto(await handler(opened, split()), view)
        message = await self.app.peers.forward_upload(
            rpc.method, request_type(open=opened), split(), leader, ignore_headers
        )
        return from_proto(message, view)

    def _find_handler(self, request: Any) -> tuple[Rpc, Callable[..., Any]]:
        """Give a request the caller's header, and return its RPC with the handler."""
        request.header.CopyFrom(self.header)
        method = request.DESCRIPTOR.name.removesuffix("Request").removesuffix("Open")
        return self.app.get(_index_handlers)[method]

    async def list_nodes(self, *, is_advice: bool = False) -> views.ListNodesResponse:
        """Return all nodes."""
        request = cluster_pb2.ListNodesRequest()
        return await self.list_all(request, views.ListNodesResponse, "nodes", is_advice=is_advice)

    async def list_tasks(
        self, project: str, services: Sequence[str] = (), *, with_history: bool = False
    ) -> views.ListTasksResponse:
        """Return the tasks of a project's services."""
        request = cluster_pb2.ListTasksRequest(
            project=project, services=services, with_history=with_history
        )
        return await self.list_all(request, views.ListTasksResponse, "tasks")

    async def list_saved_images(self, project: str, service: str) -> set[str]:
        """Return the images of a service's revisions that a backup target may have."""
        if not self.app.environment.mirror.snapshot.backup_targets:
            return set()
        request = cluster_pb2.ListRevisionsRequest(
            project=project, service=service, with_image_check=True
        )
        reply = await self.list_all(request, views.ListRevisionsResponse, "revisions")
        kept = (record for record in reply.revisions if record.revision not in reply.without_image)
        return {name for record in kept if is_sent(name := record.spec.pinned_image.reference)}

    async def inspect_images(
        self, node: str, query: views.ImageQuery, *, project: str
    ) -> AsyncGenerator[views.ImageInfo]:
        """Have a node look images up."""
        request = cluster_pb2.InspectImagesRequest(
            node=node, query=to_proto(query, stream_pb2.ImageQuery), project=project
        )
        async for response in self.stream(request, views.InspectImagesResponse):
            yield response.image

    def fetch_image(
        self, node: str, image: views.ImageFetch, *, project: str
    ) -> AsyncGenerator[views.FetchImageResponse]:
        """Have a node pull an image."""
        request = cluster_pb2.FetchImageRequest(
            node=node, image=to_proto(image, stream_pb2.ImageFetch), project=project
        )
        return self.stream(request, views.FetchImageResponse)

    async def load_image(
        self, node: str, image: views.ImageIdentity, archive: AsyncIterable[bytes], *, project: str
    ) -> views.LoadImageResponse:
        """Give a node an image, or a further name for one."""
        identity = to_proto(image, stream_pb2.ImageIdentity)
        opened = cluster_pb2.LoadImageOpen(node=node, image=identity, project=project)
        return await self.upload(opened, archive, views.LoadImageResponse)

    async def send_directory(
        self, project: str, digest: str, archive: AsyncIterable[bytes], *, node: str = ""
    ) -> views.SendDirectoryResponse:
        """Upload files of a version."""
        opened = cluster_pb2.SendDirectoryOpen(project=project, digest=digest, node=node)
        return await self.upload(opened, archive, views.SendDirectoryResponse)

    async def update_directory(
        self,
        project: str,
        volume: VolumeSpec,
        *,
        dry_run: bool = False,
        overwrite: Sequence[str] = (),
    ) -> views.UpdateDirectoryResponse:
        """Bring a version's edits into its volume."""
        request = cluster_pb2.UpdateDirectoryRequest(
            project=project,
            volume=to_proto(volume, spec_pb2.VolumeSpec),
            dry_run=dry_run,
            overwrite=overwrite,
        )
        return await self.call(request, views.UpdateDirectoryResponse)
