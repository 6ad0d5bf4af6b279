"""Brings images to a node: has it pull them, or has them copied from a node that has them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final, TypeAlias, TypeVar

from dray.cluster.node_messages import OpenRelay, ProjectImageRequest
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    ErrorCode,
    NotFound,
    PeerMisbehaved,
    ResourceExhausted,
    Unavailable,
)
from dray.images import (
    HELD_LAYERS_KEY,
    IMAGES_PER_QUERY_MAX,
    abbreviate_digests,
    is_sent,
    reference_for_copied_image,
    registry_of,
)
from dray.model import NodeCondition, PullPolicy, ServiceRecord
from dray.names import NodeId
from dray.scheduler.nodes.copies import (
    READ_TIMEOUT_S,
    RELAYED_COPIES_MAX,
    STALL_TIMEOUT_S,
    CopyOrder,
    NodeCopier,
    create_copier,
)
from dray.scheduler.nodes.core.image_sources import list_image_sources
from dray.scheduler.planning.replication.groups import ServiceImage
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.state.transfers import End
from dray.views import ImageFetch, ImageIdentity, ImageInfo, ImageLayers, ImageLookup, ImageQuery

_IMAGE_MISSING_CODES: Final = (ErrorCode.NOT_FOUND, ErrorCode.UNIMPLEMENTED)

PULL_TIMEOUT_S: Final = 1_800.0
QUERY_TIMEOUT_S: Final = 10.0
SPARE_IMAGE_WIRE_MINOR: Final = 17  # first `wire_minor` of nodes whose tasks use a spare copy
_T = TypeVar("_T")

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


async def ask_node(
    relays: RelayBroker, node_id: NodeId, request: OpenRelay, kind: type[_T], timeout_s: float
) -> list[_T]:
    """Return a node's responses of one kind.

    Raises:
        DrayError: The node has failed, or has not finished in time.
    """
    try:
        async with asyncio.timeout(timeout_s), relays.open(node_id, request) as relay:
            return [message async for message in relay.output() if isinstance(message, kind)]
    except TimeoutError:
        raise DeadlineExceeded(f"no response within {timeout_s:g} s") from None


class ImagePuller:
    """Gets images the way that a project's tasks do: from a registry, or from another node."""

    def __init__(
        self, environment: SchedulerEnvironment, read_credentials: CredentialReader
    ) -> None:
        self._environment = environment
        self._relays = environment.relays
        self._copier = create_copier(environment)
        self._read_credentials = read_credentials

    async def pull(self, node_id: NodeId, images: tuple[ServiceImage, ...]) -> str:
        """Get the images that a node lacks; return the first failure, or "" if it has them all."""
        failures = []
        for image in images:
            records = services_of(self._environment.mirror.snapshot, image.project).values()
            record = next((r for r in records if _get_service_image(r) == image), None)
            if record is None:  # the service has changed meanwhile
                continue
            lookups = [ImageLookup(n, platform=image.platform) for n in record.local_image_names]
            try:
                if not await self.find_image_id(node_id, lookups):
                    await self.fetch_spare(node_id, record)
            except DrayError as error:
                name = image.reference.partition("@")[0]
                failures.append(f"cannot pull {name}: {abbreviate_digests(error.message)}")
        return next(iter(failures), "")

    async def fetch(self, node_id: NodeId, record: ServiceRecord) -> None:
        """Bring an image to a node, from its registry or else from another node.

        Raises:
            DrayError: Neither can provide it.
        """
        failure = await self._try_pull(node_id, record)
        if failure is not None:
            if not (sources := await self._find_sources(node_id, record)):
                raise failure
            target = self._build_target(node_id, record, sources[0][1].image_id)
            await copy_service_image(self._copier, target, sources)

    async def fetch_spare(self, node_id: NodeId, record: ServiceRecord) -> str:
        """Bring an image to a node for a failover; return its id on the source, if it was copied.

        An unpinned image is copied first: a registry may have another one of its name.

        Raises:
            DrayError: Neither its registry nor another node can provide it.
        """
        failure, is_pinned = None, record.spec.image_pin is not None
        if is_pinned and (failure := await self._try_pull(node_id, record)) is None:
            return ""
        if not (sources := await self._find_sources(node_id, record)):
            if failure := failure or await self._try_pull(node_id, record):
                raise failure
            return ""
        target = self._build_target(node_id, record, sources[0][1].image_id)
        if await self._needs_copy(target):
            await copy_service_image(self._copier, target, sources)
        return sources[0][1].image_id

    async def _try_pull(self, node_id: NodeId, record: ServiceRecord) -> DrayError | None:
        """Pull an image unless the node has it; return a failure that a copy may remedy.

        Raises:
            ResourceExhausted: The node's disk is full.
        """
        image, context = record.spec.pinned_image, {"image": record.spec.pinned_image.reference}
        if is_sent(image.reference):
            text = "no ready node has this built image; deploy it again with `dray up --build`"
            return NotFound(text, context=context)
        if image.pull_policy is PullPolicy.NEVER:
            return NotFound("no other node has it, and its pull policy is never", context=context)
        try:
            login = await self._read_credentials(record.project, registry_of(image.reference))
            fetch = ImageFetch(image.reference, image.platform, login)
            request = (
                OpenRelay(project_images=ProjectImageRequest(record.project, fetch=fetch))
                if record.has_project_image
                else OpenRelay(fetch_image=fetch)
            )
            await ask_node(self._relays, node_id, request, ImageInfo, PULL_TIMEOUT_S)
        except ResourceExhausted:
            raise
        except DrayError as error:
            return error
        return None

    async def _find_sources(
        self, node_id: NodeId, record: ServiceRecord
    ) -> list[tuple[NodeId, ImageLookup]]:
        """Return a node that has an image, with its id there, and then those not yet asked.

        Raises:
            Unavailable: None was found, but some could not be asked.
        """
        state = self._environment.leadership.leader_state()
        snapshot, nodes = self._environment.mirror.snapshot, state.observed.nodes if state else {}
        platforms = {
            peer: node.info.platform
            for peer, node in nodes.items()
            if node.condition is NodeCondition.READY and node.info is not None
        }
        if state is None or node_id not in platforms:
            raise Unavailable("the node is not ready")
        is_complete = all(
            peer in nodes and nodes[peer].condition is not NodeCondition.UNKNOWN
            for peer in snapshot.nodes
        )
        attempts = state.observed.attempts
        sources = list_image_sources(snapshot, attempts, platforms, node_id, record)
        for index, (peer, lookup) in enumerate(sources):
            copy = replace(lookup, reference=reference_for_copied_image(lookup.reference))
            try:
                if image_id := await self.find_image_id(peer, list(dict.fromkeys((lookup, copy)))):
                    return [(peer, replace(lookup, image_id=image_id)), *sources[index:]]
            except DrayError as error:
                is_complete &= error.code is ErrorCode.UNIMPLEMENTED
        if not is_complete:
            raise Unavailable("a node that may have it does not respond")
        return []

    def _build_target(self, node_id: NodeId, record: ServiceRecord, image_id: str) -> End:
        """Return the request that makes a node load a copy of a revision's image."""
        state = self._environment.leadership.leader_state()
        node = state.observed.nodes.get(node_id) if state else None
        name = reference_for_copied_image(record.spec.pinned_image.reference)
        if node and node.info and node.info.wire_minor >= SPARE_IMAGE_WIRE_MINOR:
            name = record.spare_image_name or name
        identity = ImageIdentity(name, image_id, ImageLayers())
        if record.has_project_image:
            request = ProjectImageRequest(record.project, load=identity)
            return node_id, OpenRelay(project_images=request)
        return node_id, OpenRelay(load_image=identity)

    async def _needs_copy(self, target: End) -> bool:
        """Ask a node by an empty archive; raises `NotFound` if its release takes no such copy."""
        try:
            async with asyncio.timeout(STALL_TIMEOUT_S), self._relays.open(*target) as relay:
                await relay.end_input()
                async for _ in relay.output():
                    continue
        except TimeoutError:
            raise DeadlineExceeded(f"no response within {STALL_TIMEOUT_S:g} s") from None
        except NotFound as error:
            if HELD_LAYERS_KEY not in error.context:
                raise
            return True
        return False

    async def find_image_id(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> str:
        """Return the id of one of these images on a node; empty: it has none of them.

        Raises:
            DrayError: The node could not be asked.
        """
        return (await self.find_image(node_id, lookups)).image_id

    async def find_image(self, node_id: NodeId, lookups: Sequence[ImageLookup]) -> ImageInfo:
        """Like `find_image_id`, but return all that the node reports of the first such image."""
        infos = await self.find_images(node_id, lookups)
        return next((infos[lookup] for lookup in lookups if lookup in infos), ImageInfo())

    async def find_images(
        self, node_id: NodeId, lookups: Sequence[ImageLookup]
    ) -> dict[ImageLookup, ImageInfo]:
        """Return those of these images that a node has; raises as `find_image_id`."""
        present = {}
        for start in range(0, len(lookups), IMAGES_PER_QUERY_MAX):
            batch = tuple(lookups[start : start + IMAGES_PER_QUERY_MAX])
            request = OpenRelay(inspect_images=ImageQuery(batch))
            for info in await ask_node(self._relays, node_id, request, ImageInfo, QUERY_TIMEOUT_S):
                if info.image_id and 0 <= info.index < len(batch):
                    present[batch[info.index]] = info
        return present


def _get_service_image(record: ServiceRecord) -> ServiceImage:
    image = record.spec.pinned_image
    return ServiceImage(record.project, image.reference, image.platform, record.has_project_image)
