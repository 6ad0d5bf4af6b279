"""Declares the RPCs that bring images to nodes, and the leader's loops that maintain them."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from typing import Any, Final

from dray.api.v1 import cluster_pb2, types_pb2
from dray.cluster.node_messages import PullProgress
from dray.convert import from_proto, to_proto
from dray.errors import InvalidRequest, PeerMisbehaved
from dray.images import (
    IMAGES_PER_QUERY_MAX,
    LAYERS_MAX,
    is_digest,
    is_reference,
    is_sent,
    registry_of,
)
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Application, Feature, LeadingDaemon, Loops
from dray.scheduler.application.relayed import RelayHandlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.cleanup import ImageCleanup
from dray.scheduler.features.images.redundancy import ImageRedundancy
from dray.scheduler.features.images.tenant_access import (
    build_fetch_relay,
    build_load_relay,
    build_source_lookup,
    split_image_query,
)
from dray.scheduler.nodes.image_copies import ImageCopier
from dray.scheduler.state.core.lookup import find_node
from dray.views import (
    FetchImageResponse,
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageQuery,
    InspectImagesResponse,
    ResponseHeader,
)


class ImageHandlers(RelayHandlers):
    """The RPCs of images. A pull that names a project uses that project's credentials."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._contents = ProjectContentStore(app.environment)
        self._image_copier = ImageCopier(app.environment.relays)

    @Rpc("FetchImage", Right.DEPLOY, Routing.LEADER, rules=Rule.NO_PROJECT)
    async def fetch_image(self, request: Any) -> AsyncIterator[Any]:
        """Have a node pull an image, and stream its progress."""
        image = from_proto(request.image, ImageFetch, name="image")
        if not image.reference:
            raise InvalidRequest("the image needs a reference", context={"field": "image"})
        node_id = find_node(self._states.current().snapshot, request.node).node_id
        if not image.auth:
            auth = await self._contents.read_credentials(
                request.project, registry_of(image.reference)
            )
            image = dataclasses.replace(image, auth=auth)
        header: ResponseHeader | None = self._build_header()
        relay_request = build_fetch_relay(
            self._states.current().snapshot, self._find_tenant(request), request.project, image
        )
        async with self._environment.relays.open(node_id, relay_request) as relay:
            async for progress in relay.output():
                if not isinstance(progress, PullProgress):
                    raise PeerMisbehaved("the node sent something other than pull progress")
                reply = FetchImageResponse(header, progress.done_bytes, progress.total_bytes)
                yield to_proto(reply, cluster_pb2.FetchImageResponse)
                header = None

    @Rpc("InspectImages", Right.DEPLOY, Routing.LEADER, rules=Rule.NO_PROJECT)
    async def inspect_images(self, request: Any) -> AsyncIterator[Any]:
        """Have a node look images up, and stream what it finds."""
        query = from_proto(request.query, ImageQuery, name="query")
        references = [image.reference for image in query.images]
        if len(references) > IMAGES_PER_QUERY_MAX or not all(map(is_reference, references)):
            raise InvalidRequest(
                f"a query has at most {IMAGES_PER_QUERY_MAX} images, each with a valid reference",
                context={"field": "query.images"},
            )
        if query.in_registry:
            logins = {
                registry: await self._contents.read_credentials(request.project, registry)
                for registry in set(map(registry_of, references))
            }
            images = tuple(
                dataclasses.replace(image, auth=image.auth or logins[registry_of(image.reference)])
                for image in query.images
            )
            query = dataclasses.replace(query, images=images)
        parts = split_image_query(self._find_tenant(request), request.project, query)
        for relay_request, positions in parts:
            async for header, image in self._query_node(request.node, relay_request, ImageInfo):
                if not 0 <= image.index < len(positions):
                    raise PeerMisbehaved("the node described an image that was not asked for")
                info = dataclasses.replace(image, index=positions[image.index])
                yield to_proto(
                    InspectImagesResponse(header, info), cluster_pb2.InspectImagesResponse
                )

    @Rpc("LoadImage", Right.DEPLOY, Routing.LEADER, rules=Rule.NO_PROJECT)
    async def load_image(self, opened: Any, requests: AsyncIterator[Any]) -> Any:
        """Give a node an image."""
        image, snapshot = _parse_image(opened), self._states.current().snapshot
        tenant = self._find_tenant(opened)
        relay_request = build_load_relay(snapshot, tenant, opened.project, image)
        node_id = find_node(snapshot, opened.node).node_id
        if opened.source_node:
            lookup = build_source_lookup(tenant, opened.project, image, opened.held_layers)
            source = (find_node(snapshot, opened.source_node).node_id, lookup)
            copied_bytes = await self._image_copier.copy_to_node(node_id, relay_request, [source])
        else:
            copied_bytes = await self._relay_archive(requests, node_id, relay_request)
        header = to_proto(self._build_header(), types_pb2.ResponseHeader)
        return cluster_pb2.LoadImageResponse(header=header, copied_bytes=copied_bytes)


def _parse_image(opened: Any) -> ImageIdentity:
    image = from_proto(opened.image, ImageIdentity, name="image")
    if not image.reference or not image.image_id:
        raise InvalidRequest("the image needs a reference and an id", context={"field": "image"})
    if (layers := image.layers) is None and not opened.source_node:
        return image
    if not (
        layers is not None
        and is_sent(image.reference)
        and 0 <= opened.held_layers <= len(layers.digests) <= LAYERS_MAX
        and len(layers.related) <= IMAGES_PER_QUERY_MAX
        and all(map(is_digest, layers.digests))
        and all(map(is_reference, (image.reference, *layers.related)))
    ):
        raise InvalidRequest(
            "an image that is sent by layer needs a name from `dray.images.sent_reference`, at "
            f"most {LAYERS_MAX} digests and at most {IMAGES_PER_QUERY_MAX} related references",
            context={"field": "image.layers"},
        )
    return image


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    environment = daemon.app.environment
    return {
        "image clean-up": ImageCleanup(environment, daemon.settings.image_cleanup_percent).run,
        "image redundancy": ImageRedundancy(environment).run,
    }


IMAGES: Final = Feature(handlers=(ImageHandlers,), leader_loops=_list_leader_loops)
