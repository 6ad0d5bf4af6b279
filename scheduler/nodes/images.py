"""Brings images to a node: has it pull them, or has them copied from a node that has them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeAlias

from dray.cluster.node_messages import OpenRelay, ProjectImageRequest
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    NotFound,
    PeerMisbehaved,
    Unavailable,
)
from dray.images import abbreviate_digests, registry_of
from dray.names import NodeId
from dray.scheduler.nodes.copies import (
    READ_TIMEOUT_S,
    RELAYED_COPIES_MAX,
    STALL_TIMEOUT_S,
    CopyOrder,
    NodeCopier,
)
from dray.scheduler.planning.replication.groups import ServiceImage
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.state.transfers import End
from dray.views import ImageFetch, ImageInfo, ImageLookup, ImageQuery

_IMAGE_MISSING_CODES: Final = (ErrorCode.NOT_FOUND, ErrorCode.UNIMPLEMENTED)

PULL_TIMEOUT_S: Final = 1_800.0
QUERY_TIMEOUT_S: Final = 10.0

CredentialReader: TypeAlias = Callable[[str, str], Awaitable[bytes]]
"""Returns a project's login for a registry; empty: it has none."""


async def copy_service_image(
    copier: NodeCopier,
    target: End,
    sources: Sequence[tuple[NodeId, ImageLookup]],
    *,
    is_partial: bool = False,
) -> None:
    """Copy an image from the nodes of `list_image_sources`.

    A node that receives it meanwhile serves it too, but only if those allow a lookup by name.

    Raises:
        DrayError: As `NodeCopier.copy`.
    """
    if not sources:
        raise NotFound("no other node has the image")
    by_name = dict.fromkeys(lookup for _, lookup in sources if not lookup.image_id)
    _, last = sources[-1]
    subject = f"image {last.reference} {last.platform}"
    for node_id, lookup in sources:
        if lookup.image_id:
            copier.add_holder(subject, node_id)
    requests = [(node_id, OpenRelay(save_image=lookup)) for node_id, lookup in sources]
    from_holders = [OpenRelay(save_image=lookup) for lookup in by_name]
    await copier.copy(CopyOrder(subject, target, requests, from_holders, is_partial))


class ImageStreamer:
    """Relays images to nodes of older releases, which take them only as the leader's response."""

    def __init__(self, relays: RelayBroker) -> None:
        """Start without copies."""
        self._relays = relays
        self._copy_semaphore = asyncio.Semaphore(RELAYED_COPIES_MAX)
        self._interrupted_sources: set[NodeId] = set()  # their last copy broke off

    async def stream_archive(
        self, sources: Iterable[tuple[NodeId, ImageLookup]]
    ) -> AsyncGenerator[bytes, None]:
        """Yield the archive from the first node that has the image; one that broke off is last.

        Raises:
            NotFound: No node has it.
            Unavailable: A node that may have it failed, or the copy broke off.
        """
        failure = ""
        for node_id, lookup in sorted(
            sources, key=lambda source: source[0] in self._interrupted_sources
        ):
            has_begun = False
            try:
                async with (
                    self._copy_semaphore,
                    contextlib.aclosing(self._read_from_node(node_id, lookup)) as pieces,
                ):
                    async for piece in pieces:
                        has_begun = True
                        yield piece
            except DrayError as error:
                if has_begun:
                    self._interrupted_sources.add(node_id)
                    raise Unavailable(f"the copy was interrupted: {error.message}") from error
                failure = failure if error.code in _IMAGE_MISSING_CODES else error.message
            if has_begun:
                self._interrupted_sources.discard(node_id)
                return
        raise Unavailable(failure) if failure else NotFound("no other node has the image")

    async def _read_from_node(
        self, node_id: NodeId, lookup: ImageLookup
    ) -> AsyncGenerator[bytes, None]:
        async with self._relays.open(node_id, OpenRelay(save_image=lookup)) as relay:
            output, timeout_s = relay.output(), READ_TIMEOUT_S
            while True:
                try:
                    async with asyncio.timeout(timeout_s):
                        piece = await anext(output, None)
                except TimeoutError:
                    raise Unavailable(f"a node sent nothing for {timeout_s:g} s") from None
                if piece is None:
                    return
                if not isinstance(piece, bytes):
                    raise PeerMisbehaved("the node sent no archive")
                if piece:  # an empty one only shows progress
                    timeout_s = STALL_TIMEOUT_S
                    yield piece


class ImagePuller:
    """Pulls images the way that a project's tasks do."""

    def __init__(self, relays: RelayBroker, read_credentials: CredentialReader) -> None:
        self._relays = relays
        self._read_credentials = read_credentials

    async def pull(self, node_id: NodeId, images: tuple[ServiceImage, ...]) -> str:
        """Pull the images that a node lacks; return the first failure, or "" if it has them all."""
        failures = []
        for image in images:
            try:
                await self.pull_one(node_id, image)
            except DrayError as error:
                name = image.reference.partition("@")[0]
                failures.append(f"cannot pull {name}: {abbreviate_digests(error.message)}")
        return next(iter(failures), "")

    async def pull_one(self, node_id: NodeId, image: ServiceImage) -> None:
        """Pull an image unless the node has it.

        Raises:
            DrayError: It cannot be pulled.
        """
        login = await self._read_credentials(image.project, registry_of(image.reference))
        fetch = ImageFetch(image.reference, image.platform, login)
        request = (
            OpenRelay(project_images=ProjectImageRequest(image.project, fetch=fetch))
            if image.is_project_image
            else OpenRelay(fetch_image=fetch)
        )
        try:
            async with (
                asyncio.timeout(PULL_TIMEOUT_S),
                self._relays.open(node_id, request) as relay,
            ):
                async for _ in relay.output():
                    pass
        except TimeoutError:
            raise DeadlineExceeded(f"it took more than {PULL_TIMEOUT_S:g} s") from None

    async def find_image_id(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> str:
        """Return the id of one of these images on a node; empty: it has none of them.

        Raises:
            DrayError: The node could not be asked.
        """
        return (await self.find_image(node_id, lookups)).image_id

    async def find_image(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> ImageInfo:
        """Like `find_image_id`, but return all that the node reports of the image."""
        request = OpenRelay(inspect_images=ImageQuery(tuple(lookups)))
        try:
            async with (
                asyncio.timeout(QUERY_TIMEOUT_S),
                self._relays.open(node_id, request) as relay,
            ):
                infos = [info async for info in relay.output() if isinstance(info, ImageInfo)]
        except TimeoutError:
            raise DeadlineExceeded(f"no response within {QUERY_TIMEOUT_S:g} s") from None
        return next((info for info in infos if info.image_id), ImageInfo())
