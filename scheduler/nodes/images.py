"""Brings images to a node: has it pull them, or has them copied from a node that has them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Final, TypeAlias

from dray.cluster.node_messages import PullProgress
from dray.cluster.relay_messages import OpenRelay, ProjectImageRequest
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    InvalidRequest,
    NotFound,
    ResourceExhausted,
    Unavailable,
)
from dray.image_archive import compute_chain_ids
from dray.images import (
    HELD_LAYERS_KEY,
    IMAGES_PER_QUERY_MAX,
    is_sent,
    reference_for_copied_image,
    registry_of,
)
from dray.model import NodeCondition, PullPolicy, ServiceRecord
from dray.names import NodeId
from dray.scheduler.nodes.copies import (
    STALL_TIMEOUT_S,
    CopyOrder,
    NodeCopier,
    create_copier,
)
from dray.scheduler.nodes.core.image_sources import list_image_sources
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.state.image_traffic import Arrival
from dray.scheduler.state.transfers import End
from dray.views import ImageFetch, ImageIdentity, ImageInfo, ImageLayers, ImageLookup, ImageQuery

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
    on_progress: Callable[[int], None] | None = None,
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
    await copier.copy(CopyOrder(subject, target, requests, from_holders, is_partial, on_progress))


async def ask_node[T](
    relays: RelayBroker, node_id: NodeId, request: OpenRelay, kind: type[T], timeout_s: float
) -> list[T]:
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

    async def fetch(self, node_id: NodeId, record: ServiceRecord) -> None:
        """Bring an image to a node, from its registry, another node or a backup target.

        Raises:
            DrayError: None can provide it.
        """
        with self._track(node_id, record) as arrival:
            failure = await self._try_pull(arrival, record)
            if failure is not None and not await self._try_copy(arrival, record):
                await self._load_or_raise(node_id, record, failure)

    async def fetch_spare(self, node_id: NodeId, record: ServiceRecord) -> str:
        """Bring a node the image that runs elsewhere; return its id on the source, if copied.

        An unpinned image is copied first: a registry may have another one of its name.

        Raises:
            DrayError: Neither its registry nor another node can provide it.
        """
        failure, is_pinned = None, record.spec.image_pin is not None
        with self._track(node_id, record) as arrival:
            if is_pinned and (failure := await self._try_pull(arrival, record)) is None:
                return ""
            image_id = await self._try_copy(arrival, record)
            if not image_id and (failure := failure or await self._try_pull(arrival, record)):
                await self._load_or_raise(node_id, record, failure)
            return image_id

    async def _load_or_raise(
        self, node_id: NodeId, record: ServiceRecord, failure: DrayError
    ) -> None:
        if not await self._environment.transfers.images.load_from_backup(node_id, record):
            raise failure

    def _track(self, node_id: NodeId, record: ServiceRecord) -> AbstractContextManager[Arrival]:
        reference = record.spec.pinned_image.reference
        return self._environment.transfers.images.track_arrival(node_id, record.project, reference)

    async def _try_pull(self, arrival: Arrival, record: ServiceRecord) -> DrayError | None:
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
            opening = self._relays.open(arrival.node_id, request)
            async with asyncio.timeout(PULL_TIMEOUT_S), opening as relay:
                async for message in relay.output():
                    if isinstance(message, PullProgress):
                        arrival.done_bytes = message.done_bytes
                        arrival.total_bytes = message.total_bytes
        except TimeoutError:
            return DeadlineExceeded(f"no response within {PULL_TIMEOUT_S:g} s")
        except ResourceExhausted:
            raise
        except DrayError as error:
            return error
        return None

    async def _try_copy(self, arrival: Arrival, record: ServiceRecord) -> str:
        """Copy the layers that a node lacks; return the image's id, or "" if no node has it."""
        image, sources = await self._find_sources(arrival.node_id, record)
        if not sources:
            return ""
        target = self._build_target(arrival.node_id, record, image)

        def note(done_bytes: int) -> None:
            arrival.done_bytes = done_bytes

        async def copy(held_count: int) -> None:
            arrival.done_bytes, arrival.total_bytes = 0, 0 if held_count else image.size_bytes
            chains = tuple(compute_chain_ids(image.layers[:held_count])[-1:])
            lookups = [(peer, replace(lookup, held_chains=chains)) for peer, lookup in sources]
            await copy_service_image(
                self._copier, target, lookups, is_partial=bool(chains), on_progress=note
            )

        async with self._environment.transfers.images.lock_target(arrival.node_id):
            if (held_count := await self._count_held_layers(target)) is not None:
                try:
                    await copy(held_count)
                except InvalidRequest:  # the node has lost those layers meanwhile
                    if not held_count:
                        raise
                    await copy(0)
        return image.image_id

    async def _find_sources(
        self, node_id: NodeId, record: ServiceRecord
    ) -> tuple[ImageInfo, list[tuple[NodeId, ImageLookup]]]:
        """Return an image as the first node with it reports it, that node, and those not yet asked.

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
            names = dict.fromkeys((lookup.reference, reference_for_copied_image(lookup.reference)))
            lookups = [replace(lookup, reference=name, with_layers=True) for name in names]
            try:
                image = await self.find_image(peer, lookups)
                if image.image_id:
                    first = peer, replace(lookup, image_id=image.image_id)
                    return image, [first, *sources[index:]]
            except DrayError:  # the next node may have it
                is_complete = False
        if not is_complete:
            raise Unavailable("a node that may have it does not respond")
        return ImageInfo(), []

    def _build_target(self, node_id: NodeId, record: ServiceRecord, image: ImageInfo) -> End:
        """Return the request that makes a node load a copy of a revision's image."""
        reference = record.spec.pinned_image.reference
        name = record.spare_image_name or reference_for_copied_image(reference)
        if not record.has_project_image:
            identity = ImageIdentity(name, image.image_id, ImageLayers(image.layers))
            return node_id, OpenRelay(load_image=identity)
        # A tenant's image reuses only the layers of images that are named here.
        others = services_of(self._environment.mirror.snapshot, record.project).values()
        references = [other.spec.pinned_image.reference for other in others]
        related = dict.fromkeys((*references, *map(reference_for_copied_image, references)))
        layers = ImageLayers(image.layers, tuple(related)[:IMAGES_PER_QUERY_MAX])
        identity = ImageIdentity(name, image.image_id, layers)
        return node_id, OpenRelay(project_images=ProjectImageRequest(record.project, load=identity))

    async def _count_held_layers(self, target: End) -> int | None:
        """Ask a node by an empty archive; None: it has the image, and has given it this name."""
        try:
            async with asyncio.timeout(STALL_TIMEOUT_S), self._relays.open(*target) as relay:
                await relay.end_input()
                async for _ in relay.output():
                    continue
        except TimeoutError:
            raise DeadlineExceeded(f"no response within {STALL_TIMEOUT_S:g} s") from None
        except NotFound as error:
            if not (count := error.context.get(HELD_LAYERS_KEY, "")).isdecimal():
                raise
            return int(count)
        return None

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
