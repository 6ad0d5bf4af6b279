"""Declares the RPCs that bring images to nodes, and the leader's loops that maintain them."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, Final

from dray.access.allowances import may_use_node_image
from dray.api.v1 import cluster_pb2, types_pb2
from dray.cluster.node_messages import PullProgress
from dray.cluster.relay_messages import OpenRelay, ProjectImageRequest
from dray.convert import from_proto, to_proto
from dray.errors import InvalidRequest, PeerMisbehaved, PermissionDenied, ResourceExhausted
from dray.image_archive import compute_chain_ids
from dray.images import (
    DISK_FULL_KEY,
    IMAGES_PER_QUERY_MAX,
    LAYERS_MAX,
    SPACE_FREED_KEY,
    is_digest,
    is_reference,
    is_sent,
    project_image_name,
    registry_of,
)
from dray.names import NodeId, check_project_name
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.access.core.policy.enforcement import TenantPolicy
from dray.scheduler.application.feature import Application, Feature, LeadingDaemon, Loops
from dray.scheduler.application.relayed import RelayHandlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.cleanup import ImageCleanup
from dray.scheduler.features.images.redundancy import create_redundancy
from dray.scheduler.features.images.tags import TagHandlers
from dray.scheduler.nodes.copies import CopyOrder, create_copier
from dray.scheduler.state.core.lookup import find_node, services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    FetchImageResponse,
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageLookup,
    ImageQuery,
    InspectImagesResponse,
    ResponseHeader,
    User,
)

CLEANUPS_PER_PULL_MAX: Final = 6  # each removes half of what may go


class ImageHandlers(RelayHandlers):
    """The RPCs of images. A pull that names a project uses that project's credentials."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._contents = ProjectContentStore(app.environment)
        self._copier = create_copier(app.environment)
        self.cleanup: ImageCleanup | None = None  # of the latest term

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
        for cleanups_left in range(CLEANUPS_PER_PULL_MAX, -1, -1):
            try:
                async with self._environment.relays.open(node_id, relay_request) as relay:
                    async for progress in relay.output():
                        if not isinstance(progress, PullProgress):
                            raise PeerMisbehaved("the node sent something other than pull progress")
                        reply = FetchImageResponse(
                            header, progress.done_bytes, progress.total_bytes
                        )
                        yield to_proto(reply, cluster_pb2.FetchImageResponse)
                        header = None
            except ResourceExhausted as error:
                is_full = "image" in error.context  # other limits have the same code
                if not (is_full and cleanups_left and await self._make_room(node_id)):
                    raise
            else:
                return

    async def _make_room(self, node_id: NodeId) -> bool:
        return self.cleanup is not None and await self.cleanup.make_room(node_id)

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
        """Give a node an image. If it does not fit, free space for the caller's next attempt."""
        try:
            return await self._load_image(opened, requests)
        except ResourceExhausted as error:
            if DISK_FULL_KEY in error.context and await self._make_room(
                find_node(self._states.current().snapshot, opened.node).node_id
            ):
                raise ResourceExhausted(
                    error.message,
                    hint="old images were removed; try again",
                    context={**error.context, SPACE_FREED_KEY: "true"},
                ) from error
            raise

    async def _load_image(self, opened: Any, requests: AsyncIterator[Any]) -> Any:
        image, snapshot = _parse_image(opened), self._states.current().snapshot
        tenant = self._find_tenant(opened)
        relay_request = build_load_relay(snapshot, tenant, opened.project, image)
        node_id = find_node(snapshot, opened.node).node_id
        if self.cleanup is not None:
            self.cleanup.protect_upload(_name_upload(tenant, opened.project, image))
        subject, source_name = _name_subject(tenant, opened.project, image), ""
        source_id = find_node(snapshot, opened.source_node).node_id if opened.source_node else None
        if source_id is not None and source_id != node_id:
            lookup = build_source_lookup(tenant, opened.project, image, opened.held_layers)
            save = OpenRelay(save_image=lookup)
            order = CopyOrder(
                subject,
                (node_id, relay_request),
                sources=[(source_id, save)],
                from_holders=[save] if opened.accepts_any_source else [],
                is_partial=opened.held_layers > 0,
            )
            result = await self._copier.copy(order)
            source = self._states.current().snapshot.nodes.get(result.source)
            copied_bytes, source_name = result.copied_bytes, source.name if source else ""
        else:
            copied_bytes = await self._relay_archive(requests, node_id, relay_request)
            if image.layers is not None:
                self._copier.add_holder(subject, node_id)
        header = to_proto(self._build_header(), types_pb2.ResponseHeader)
        return cluster_pb2.LoadImageResponse(
            header=header, copied_bytes=copied_bytes, source_node=source_name
        )


def _name_upload(tenant: User | None, project: str, image: ImageIdentity) -> str:
    """Return the name that an upload gets on the nodes."""
    return image.reference if tenant is None else project_image_name(project, image.reference)


def _name_subject(tenant: User | None, project: str, image: ImageIdentity) -> str:
    """Return what the copies of an upload share. Each platform has other layers."""
    name = _name_upload(tenant, project, image)
    chains = compute_chain_ids(image.layers.digests if image.layers else ())
    return " ".join(("image", name, *chains[-1:]))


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
    cleanup = ImageCleanup(daemon.app.environment, daemon.settings.image_cleanup_percent)
    daemon.app.get(ImageHandlers).cleanup = cleanup
    return {
        "image clean-up": cleanup.run,
        "image redundancy": daemon.app.get(create_redundancy).run,
    }


IMAGES: Final = Feature(handlers=(ImageHandlers, TagHandlers), leader_loops=_list_leader_loops)


def build_load_relay(
    snapshot: Snapshot, tenant: User | None, project: str, image: ImageIdentity
) -> OpenRelay:
    """Return the relay of an upload. No allowance lets a tenant write the nodes' shared names."""
    if tenant is None:
        return OpenRelay(load_image=image)
    _check_names(project, image.reference)
    if not is_sent(image.reference):  # it would pass for the registry's image with an admin
        raise PermissionDenied(
            "a tenant can only upload images whose tag ends in dray- and 12 hexadecimal digits",
            hint="use `dray up --build`, or name it with `dray.images.sent_reference`",
        )
    name, policy = (
        project_image_name(project, image.reference),
        TenantPolicy(snapshot, tenant, project),
    )
    for record in services_of(snapshot, project).values():
        if name in record.local_image_names:
            policy.check_removal(record)
    return OpenRelay(project_images=ProjectImageRequest(project, load=image))


def build_source_lookup(
    tenant: User | None, project: str, image: ImageIdentity, held_layers: int
) -> ImageLookup:
    """Return what an upload copies from another node. A tenant gets only its project's image."""
    assert image.layers is not None
    name = _name_upload(tenant, project, image)
    chains = compute_chain_ids(image.layers.digests[:held_layers])
    return ImageLookup(name, held_chains=tuple(chains[-1:]))


def build_fetch_relay(
    snapshot: Snapshot, tenant: User | None, project: str, image: ImageFetch
) -> OpenRelay:
    """Return the relay of a pull, which gets the image the same way as the project's tasks."""
    if tenant is None:
        return OpenRelay(fetch_image=image)
    _check_names(project, image.reference)
    image = replace(image, moves_tag=False)  # no allowance lets a tenant write the shared names
    deployed = (
        record.spec.pinned_image
        for record in services_of(snapshot, project).values()
        if not record.has_project_image
    )
    if may_use_node_image(tenant, image.reference) or any(
        (other.reference, other.platform) == (image.reference, image.platform) for other in deployed
    ):
        return OpenRelay(fetch_image=image)
    return OpenRelay(project_images=ProjectImageRequest(project, fetch=image))


def split_image_query(
    tenant: User | None, project: str, query: ImageQuery
) -> list[tuple[OpenRelay, list[int]]]:
    """Return the relays that answer a query, each with the positions of its images in the query."""
    if tenant is None:
        return [(OpenRelay(inspect_images=query), list(range(len(query.images))))]
    _check_names(project)
    groups: dict[bool, list[int]] = {}
    for index, image in enumerate(query.images):
        # The engine resolves an id as it does a name, so it could name any image.
        is_shared = may_use_node_image(tenant, image.reference) and (
            not image.image_id or is_digest(image.image_id)
        )
        groups.setdefault(is_shared, []).append(index)
    relays = []
    for is_shared, positions in groups.items():
        part = replace(query, images=tuple(query.images[index] for index in positions))
        confined = OpenRelay(project_images=ProjectImageRequest(project, query=part))
        relays.append((OpenRelay(inspect_images=part) if is_shared else confined, positions))
    return relays


def _check_names(project: str, *references: str) -> None:
    if not project:
        raise PermissionDenied(
            "a tenant's images belong to a project, and the request names none",
            hint="set `project` in the request",
        )
    check_project_name(project)
    if not all(map(is_reference, references)):
        raise InvalidRequest("the image needs a valid reference", context={"field": "image"})
