"""Obtains a task's image from the local engine, its registry or, as a fallback, another node."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

from dray.cluster.ingress import FALLBACK_IMAGE, PROXY
from dray.errors import DrayError, InvalidRequest, NotFound, ResourceExhausted
from dray.image_archive import compute_chain_ids
from dray.images import (
    HELD_CHAINS_MAX,
    MISSING_BUILD_TEXT,
    abbreviate_digests,
    is_imported,
    is_sent,
    reference_for_copied_image,
    spare_image_name,
    strip_content_tag,
)
from dray.model import ImageOptions, PullPolicy
from dray.names import TaskId
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.runtime.core.images import is_foreign_platform, parse_emulated_architectures
from dray.node.runtime.interface import (
    ContainerRequest,
    CreateResult,
    LocalLayers,
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
    Runtime,
)
from dray.node.runtime.project_images import ImageFinder, ImageStore, ProjectImages, find_twin
from dray.node.system.signals import cancel_and_discard
from dray.views import ImageLookup

ArchiveLoader: TypeAlias = Callable[[AsyncIterator[bytes]], Awaitable[None]]
PeerImageFetcher: TypeAlias = Callable[[TaskId, Sequence[str], ArchiveLoader], Awaitable[None]]
"""Gives the loader a task's image from another node, as an archive that may omit the layers with
the given chain ids; raises `NotFound` if no node has it."""

PEER_COPY_DELAY_S: Final = 10.0  # without a manifest from the registry, before a copy is tried
REMEMBERED_IMAGES_MAX: Final = 100  # built images of recent tasks, whose layers a copy can reuse

_ProgressCallback: TypeAlias = Callable[[PullProgress], None]
_NO_PEER_COPY_REFUSALS: Final = (
    RefusalKind.DISK_FULL,
    RefusalKind.WRONG_PLATFORM,
    RefusalKind.INVALID,
)

BINFMT_DIRECTORY: Final = Path("/proc/sys/fs/binfmt_misc")
_BINFMT_FILE_BYTES_MAX: Final = 4_096
_FOREIGN_IMAGES_MAX: Final = 1_024  # images


def can_use_local_image(image: ImageOptions) -> bool:
    """Return whether an image that is on the node needs no pull; a digest never changes."""
    return image.pull_policy in (PullPolicy.MISSING, PullPolicy.NEVER) or "@" in image.reference


class TaskImageProvider:
    """The images of the node's tasks."""

    def __init__(
        self,
        runtime: Runtime,
        contents: ContentFileStore,
        peer: PeerImageFetcher | None,
        patience_s: float = PEER_COPY_DELAY_S,
    ) -> None:
        """Set where images come from; without `peer` none is copied."""
        self._runtime = runtime
        self._contents = contents
        self._fetch_peer_image = peer
        self._peer_copy_delay_s = patience_s
        self._copy_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._built_references: deque[str] = deque(maxlen=REMEMBERED_IMAGES_MAX)

    async def ensure_image(
        self, work: AttemptSpec, progress: _ProgressCallback
    ) -> PullResult | Refused:
        """Bring the image of an attempt to the node, as its pull policy says.

        Raises:
            Unavailable: There is no leader to fetch the project's credentials from.
        """
        image = work.spec_entry.template.container.image
        if is_sent(image.reference) and image.reference not in self._built_references:
            self._built_references.appendleft(image.reference)
        if can_use_local_image(image):  # first: credentials come from a leader, which may be away
            local = await self._find_local_image(work)
            if isinstance(local, PullResult):
                return local
            if image.pull_policy is PullPolicy.NEVER:
                return _add_image_name_to_refusal(image, local)
        credentials = await self._contents.fetch_registry_credentials(
            image.reference, work.project_parts
        )
        if isinstance(credentials, Refused):
            return credentials
        # A service that should pull anew rather runs its last image than stays down.
        may_copy = can_use_local_image(image) or not work.spec_entry.is_job
        if self._fetch_peer_image is not None and may_copy:
            pulled = await self._pull_or_copy(work, credentials, self._fetch_peer_image, progress)
        else:
            pulled = await self._get_store(work).pull(
                image, credentials=credentials, progress=progress
            )
        if isinstance(pulled, PullResult):
            return pulled
        refused = _add_image_name_to_refusal(image, pulled)
        if work.task.slot.project != PROXY.project or refused.kind is RefusalKind.DISK_FULL:
            return refused
        # The proxies have no Compose file in which to correct the image.
        other = "IMAGE" if image.reference == FALLBACK_IMAGE else FALLBACK_IMAGE
        hint = f"for another image, run `dray ingress enable --image {other}` with your other flags"
        return replace(refused, message=f"{refused.message}; {hint}")

    async def create_container(
        self, work: AttemptSpec, request: ContainerRequest
    ) -> CreateResult | Refused:
        """Create a container, from the copy of its image if that was not pulled."""
        if created := await self._create_from_plain_tag(work, request):
            return created
        created = await self._get_store(work).create(request)
        for name in _list_copy_names(work, request.spec.image):
            if not isinstance(created, Refused) or created.kind is not RefusalKind.IMAGE_NOT_FOUND:
                break
            from_copy = await self._get_store(work).create(_with_image_name(request, name))
            if not isinstance(from_copy, Refused) or from_copy.kind is not created.kind:
                return from_copy
        return created

    async def _create_from_plain_tag(
        self, work: AttemptSpec, request: ContainerRequest
    ) -> CreateResult | Refused | None:
        """Use a kept image by the file's tag, which `docker ps` then shows; None: by its name."""
        kept = request.spec.image.reference
        if not is_imported(kept) or work.spec_entry.has_project_image:
            return None
        tag, inspect = strip_content_tag(kept), self._runtime.inspect_image
        image = await inspect(ImageLookup(kept))
        # In containerd's store, where an id is a digest, a prune leaves only the container's name
        # for the image. Were that the tag, the next build would delete the image.
        if (image_id := image.image_id) in image.digests:
            return None
        if not image_id or (await inspect(ImageLookup(tag))).image_id != image_id:
            return None
        created = await self._runtime.create(_with_image_name(request, tag))
        if (await inspect(ImageLookup(tag))).image_id == image_id:
            return created
        if isinstance(created, CreateResult):  # a build has ended meanwhile
            await self._runtime.remove(created.container_id)
        return None

    async def list_declared_volumes(self, work: AttemptSpec) -> tuple[str, ...] | Refused:
        """Return the `VOLUME` paths of an image that was pulled or copied."""
        image = work.spec_entry.template.container.image
        paths = await self._get_store(work).list_image_volumes(image.reference)
        for name in _list_copy_names(work, image) if isinstance(paths, Refused) else ():
            of_copy = await self._get_store(work).list_image_volumes(name)
            if not isinstance(of_copy, Refused):
                return of_copy
        return paths

    def _get_store(self, work: AttemptSpec) -> ImageStore:
        """Return the images that an attempt may use."""
        if work.spec_entry.has_project_image:
            return ProjectImages(self._runtime, work.task.slot.project)
        return self._runtime

    async def _find_local_image(self, work: AttemptSpec) -> PullResult | Refused:
        """Return the image if it was pulled or copied before."""
        image = work.spec_entry.template.container.image
        never = replace(image, pull_policy=PullPolicy.NEVER)
        store = self._get_store(work)
        local = await store.pull(never)
        if isinstance(local, Refused) and is_sent(image.reference):
            found = await ImageFinder(store).find(ImageLookup(image.reference))
            if found.image_id:
                await store.tag_image(found.image_id, image.reference)
                local = await store.pull(never)
        for name in _list_copy_names(work, image) if isinstance(local, Refused) else ():
            copy = await store.pull(replace(never, reference=name))
            if isinstance(copy, PullResult):
                return copy
        return local

    async def _pull_or_copy(
        self,
        work: AttemptSpec,
        credentials: RegistryCredentials | None,
        peer: PeerImageFetcher,
        progress: _ProgressCallback,
    ) -> PullResult | Refused:
        """Pull an image; copy it if its registry refuses, or is slow to respond.

        A built image is copied first, and pulled only if no node has it.
        """
        image = work.spec_entry.template.container.image
        if is_sent(image.reference):
            try:
                return await self._copy_from_peer(work, peer, progress)
            except NotFound:
                store = self._get_store(work)
                pulled = await store.pull(image, credentials=credentials, progress=progress)
                if isinstance(pulled, PullResult) or pulled.kind in _NO_PEER_COPY_REFUSALS:
                    return pulled
                return _describe_missing_build(image, pulled)
            except DrayError as error:
                is_full = isinstance(error, ResourceExhausted)
                kind = RefusalKind.DISK_FULL if is_full else RefusalKind.OTHER
                text = f"copying it from another node failed: {error.message}"
                return Refused(kind, text, retryable=True)
        has_layers = asyncio.Event()

        def note(pulled: PullProgress) -> None:
            if pulled.layers_total:
                has_layers.set()
            progress(pulled)

        pull = self._get_store(work).pull(image, credentials=credentials, progress=note)
        pulling = asyncio.create_task(pull, name="pull")
        try:
            await asyncio.wait({pulling}, timeout=self._peer_copy_delay_s)
            if not pulling.done() and not has_layers.is_set():
                with contextlib.suppress(DrayError):  # the registry may still respond
                    return await self._copy_from_peer(work, peer, progress)
            result = await pulling
        finally:
            await cancel_and_discard(pulling)
        if isinstance(result, PullResult) or result.kind in _NO_PEER_COPY_REFUSALS:
            return result
        try:
            return await self._copy_from_peer(work, peer, progress)
        except NotFound:
            return result
        except DrayError as error:
            text = f"{result.message}; copying it from another node failed: {error.message}"
            return replace(result, message=text, retryable=True)

    async def _copy_from_peer(
        self, work: AttemptSpec, peer: PeerImageFetcher, progress: _ProgressCallback
    ) -> PullResult:
        """Copy an image from another node, once for all tasks that need it.

        Raises:
            NotFound: No node has it.
            DrayError: The copy failed.
        """
        image = work.spec_entry.template.container.image
        store, is_built = self._get_store(work), is_sent(image.reference)

        async def copy(bases: Sequence[LocalLayers]) -> None:
            async def load(pieces: AsyncIterator[bytes]) -> None:
                archive = _stream_with_progress(await anext(pieces, b""), pieces, progress)
                if is_built:
                    await store.assemble_image(image.reference, archive, bases)
                else:  # unchanged, so that it keeps the id that it has on the other nodes
                    await store.import_image(reference_for_copied_image(image.reference), archive)

            chains = dict.fromkeys(id_ for base in bases for id_ in compute_chain_ids(base.layers))
            await peer(work.task.task_id, tuple(chains)[:HELD_CHAINS_MAX], load)

        # A project's built images share layers, so each copy waits for the one before.
        lock_key = f"project {work.task.slot.project}" if is_built else image.reference
        async with self._copy_locks.setdefault(lock_key, asyncio.Lock()):
            if isinstance(local := await self._find_local_image(work), PullResult):
                return local
            bases = await store.list_image_layers(tuple(self._built_references)) if is_built else ()
            if twin := find_twin(bases, image.reference):
                await store.tag_image(twin.image_id, image.reference)
                if isinstance(local := await self._find_local_image(work), PullResult):
                    return local
            try:
                await copy(bases)
            except InvalidRequest:
                if not bases:
                    raise
                await copy(())
            if isinstance(local := await self._find_local_image(work), Refused):
                raise NotFound(local.message)
            return local


def _with_image_name(request: ContainerRequest, name: str) -> ContainerRequest:
    image = replace(request.spec.image, reference=name)
    return replace(request, spec=replace(request.spec, image=image))


def _list_copy_names(work: AttemptSpec, image: ImageOptions) -> list[str]:
    """Return the other names that an image may have here; see `ServiceRecord.local_image_names`."""
    names = [reference_for_copied_image(image.reference)] if "@" in image.reference else []
    if not (work.spec_entry.has_project_image or is_sent(image.reference)):
        names.append(spare_image_name(work.task.slot.project, image.reference))
    return names


async def _stream_with_progress(
    first: bytes, rest: AsyncIterator[bytes], progress: _ProgressCallback
) -> AsyncIterator[bytes]:
    size_bytes = len(first)
    yield first
    async for piece in rest:
        size_bytes += len(piece)
        progress(PullProgress(0, 0, size_bytes, 0, has_sizes=False))
        yield piece


def _describe_missing_build(image: ImageOptions, refused: Refused) -> Refused:
    """Replace the reason of a registry, which was never meant to have the image."""
    origin, remedy = "was built by `dray up`", "deploy that build with `dray up` again"
    if is_imported(image.reference):
        origin = "was imported from Compose or built on a node"
        remedy = f"build or pull {strip_content_tag(image.reference)} and run `dray up`"
    text = f"{image.reference} {origin}, and {MISSING_BUILD_TEXT}"
    return replace(refused, message=f"{text}: {remedy}; first start or remove any lost node")


def _add_image_name_to_refusal(image: ImageOptions, refused: Refused) -> Refused:
    """Return a refusal whose message names the image."""
    if refused.kind is RefusalKind.IMAGE_NOT_FOUND and is_sent(image.reference):
        return _describe_missing_build(image, refused)
    prefix = "" if image.reference in refused.message else f"image {image.reference}: "
    is_gone = refused.kind is RefusalKind.IMAGE_NOT_FOUND and "@" in image.reference
    hint = "; if its tag has moved, run `dray up --pull`" if is_gone else ""
    return replace(refused, message=abbreviate_digests(prefix + refused.message + hint))


class PlatformChecker:
    """Compares the platforms of images with the node's, and remembers the foreign ones."""

    def __init__(self, runtime: Runtime, emulated: Callable[[], frozenset[str] | None]) -> None:
        """Start without images.

        Args:
            runtime: The engine, asked once for the node's platform.
            emulated: Returns the architectures that the kernel emulates, None if it does not say;
                blocks.
        """
        self._runtime = runtime
        self._read_emulated_architectures = emulated
        self._node_platform = ""
        self._foreign_platform_by_digest: dict[str, str] = {}

    async def get_node_platform(self) -> str:
        """Return the node's own platform, such as "linux/amd64"."""
        if not self._node_platform:
            engine = await self._runtime.info()
            self._node_platform = f"{engine.os}/{engine.architecture}"
        return self._node_platform

    async def check_image_platform(self, image: ImageOptions, pulled: PullResult) -> Refused | None:
        """Return why an image cannot run here; None if it can, or may.

        An image of another platform is tried if the user asked for it with `platform:`, or if an
        emulator may run it.
        """
        if not is_foreign_platform(pulled.platform, await self.get_node_platform()):
            return None
        self._foreign_platform_by_digest[pulled.image_digest] = pulled.platform
        if len(self._foreign_platform_by_digest) > _FOREIGN_IMAGES_MAX:
            del self._foreign_platform_by_digest[next(iter(self._foreign_platform_by_digest))]
        emulated = await asyncio.to_thread(self._read_emulated_architectures)
        architecture = pulled.platform.split("/")[1]
        if image.platform or emulated is None or architecture in emulated:
            return None
        return Refused(
            RefusalKind.WRONG_PLATFORM,
            f"image {image.reference} is {pulled.platform}, node is {self._node_platform}: "
            f"build it for {self._node_platform}, or restrict the service to nodes with its own "
            "platform",
        )

    def describe_platform_mismatch(self, image_digest: str) -> str:
        """Return a remark for a failed container of an image; empty if the platform fits."""
        platform = self._foreign_platform_by_digest.get(image_digest, "")
        return f"image is {platform}, node is {self._node_platform}" if platform else ""


def read_emulated_architectures(directory: Path = BINFMT_DIRECTORY) -> frozenset[str] | None:
    """Return the architectures that the kernel emulates; None: it does not say. Blocks."""
    try:
        if not (directory / "register").exists():
            return None  # not mounted here; there may be emulators all the same
        return parse_emulated_architectures(
            path.read_text(encoding="ascii", errors="replace")[:_BINFMT_FILE_BYTES_MAX]
            for path in directory.iterdir()
            if path.name not in ("register", "status")
        )
    except OSError:  # the emulators are then unknown
        return None
