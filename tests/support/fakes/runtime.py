"""Implements the container `Runtime` in memory, without Docker, for tests and simulations.

Several `FakeRuntime`s may use one `FakeEngine`, as daemons do that follow one another. The contract
tests check that it behaves like the real adapter.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import io
import posixpath
import tarfile
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final

from dray.errors import DeadlineExceeded, FailedPrecondition, InvalidRequest, NotFound, Unavailable
from dray.images import is_meant, is_sent
from dray.model import (
    Health,
    Healthcheck,
    ImageOptions,
    MountKind,
    PullPolicy,
    StringMap,
    string_map,
)
from dray.names import ClusterId, TaskId
from dray.node.runtime.core.exits import SIGNAL_EXIT_CODE_BASE, signal_number
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
    find_volume_conflict,
    needs_recreation,
)
from dray.node.runtime.failures import EngineFailures
from dray.node.runtime.interface import (
    HELPER_VOLUME_PATH,
    Container,
    ContainerMounts,
    ContainerRequest,
    ContainerState,
    CreateResult,
    EngineInfo,
    ExecRequest,
    ExecSession,
    LocalLayers,
    LogChunk,
    LogQuery,
    LogStream,
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
    RuntimeEvent,
    StartResult,
    Volume,
    VolumeRequest,
)
from dray.node.runtime.listener import EventListener
from dray.node.runtime.setups import ContainerSetup
from dray.node.runtime.usage import ContainerUsage
from dray.views import ImageInfo, ImageLookup, StorageAnswer, StoredImage, StoredVolume
from tests.support.fakes.engine import (
    Call,
    FakeContainer,
    FakeEngine,
    FakeProgram,
    Files,
    image_digest,
)

__all__ = ["FakeRuntime"]

_PIECE_BYTES: Final = 64 * 1024
_INPUT_PIECES_MAX: Final = 16
_IMAGE_HEADER: Final = b"fake image for "
_LAYER_BYTES: Final = 1000
_MEMORY_BYTES: Final = 1024 * 1024
_NANOSECONDS: Final = 1_000_000_000
_NOT_EXECUTED: Final = 126


class FakeExec:
    """A command inside a container of the fake engine; an `ExecSession`."""

    def __init__(self, request: ExecRequest, program: FakeProgram) -> None:
        self._request = request
        self._program = program
        self._input: asyncio.Queue[bytes] = asyncio.Queue(_INPUT_PIECES_MAX)
        self._size = request.terminal_size or (80, 24)
        self._code: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def share_input(self) -> None:
        """Return nothing: the input has no descriptor."""

    async def output(self) -> AsyncIterator[tuple[LogStream, bytes]]:
        """Yield output as it arrives, in order, until the command ends."""
        program, newline = self._program, b"\r\n" if self._request.tty else b"\n"
        if program.refusal is not None:
            yield LogStream.STDOUT, b"unable to start container process" + newline
        elif program.shows_size:
            columns, rows = self._size
            yield LogStream.STDOUT, f"{rows} {columns}".encode() + newline
        for origin, line in program.output:
            yield LogStream.STDOUT if self._request.tty else origin, line + newline
        if program.copies_input and self._request.stdin:
            while piece := await self._input.get():
                yield LogStream.STDOUT, piece
        if not self._code.done():
            await asyncio.sleep(program.runs_s)
            self._code.set_result(self._status())

    def _status(self) -> int:
        return _NOT_EXECUTED if self._program.refusal is not None else self._program.exit_code or 0

    async def write(self, data: bytes) -> None:
        """Send input; waits while the command does not read."""
        assert len(data) <= _PIECE_BYTES, "at most 64 KiB a call"
        if data:
            await self._input.put(data)

    async def close_input(self) -> None:
        """Close the command's input."""
        await self._input.put(b"")

    async def resize(self, columns: int, rows: int) -> None:
        """Set the size of the terminal."""
        self._size = (columns, rows)

    async def send_signal(self, signal: str) -> None:
        """End the command by a signal."""
        number = signal_number(signal)
        if not self._code.done():
            self._code.set_result(SIGNAL_EXIT_CODE_BASE + number)
            await self._input.put(b"")

    async def exit_code(self) -> int:
        """Wait for the command's end and return its exit status."""
        if not self._program.copies_input and not self._code.done():
            return self._status()
        return await asyncio.shield(self._code)

    def leave(self) -> None:
        """Disconnect from the command."""
        self._code.cancel()


class FakeRuntime:
    """An adapter to a `FakeEngine`; a `Runtime`."""

    def __init__(self, engine: FakeEngine) -> None:
        self._engine = engine
        self._listeners: set[EventListener] = set()
        self._is_closed = False
        self._kept_ids = self._replaced_ids = frozenset()
        self.failures = EngineFailures()
        self.make_way = lambda _: asyncio.sleep(0)
        self.while_removing = lambda _: contextlib.nullcontext()

    async def _get_engine(self) -> FakeEngine:
        """Return the engine, or raise if it is unreachable; yields to other tasks."""
        await asyncio.sleep(0)
        if self._is_closed:
            raise Unavailable("the runtime is closed", retryable=False)
        self._engine.check_reach()
        return self._engine

    async def _find(self, container_id: str) -> FakeContainer | None:
        containers = (await self._get_engine()).containers
        named = (
            container for container in containers.values() if container.request.name == container_id
        )
        return containers.get(container_id) or next(named, None)

    async def info(self) -> EngineInfo:
        """Return the engine's description of itself."""
        engine = await self._get_engine()
        system, _, architecture = engine.platform.partition("/")
        return EngineInfo("0-fake", system, architecture, "/var/lib/fake", engine.live_restore, 2)

    async def ping(self) -> None:
        """Return when the engine has answered."""
        await self._get_engine()

    async def pull(
        self,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Make an image available on the node, according to its pull policy."""
        engine = await self._get_engine()
        refused = engine.next_refusal(Call.PULL)
        if refused is not None:
            return refused
        reference = image.reference
        local = engine.images.get(reference)
        fits = local is not None and image.platform in ("", local)
        if fits and image.pull_policy in (PullPolicy.MISSING, PullPolicy.NEVER):
            return PullResult(image_digest(reference), was_downloaded=False, platform=local or "")
        if image.pull_policy is PullPolicy.NEVER:
            kind = RefusalKind.IMAGE_NOT_FOUND if local is None else RefusalKind.WRONG_PLATFORM
            return Refused(kind, f"{reference} is not on this node, and its pull policy is never")
        tagged, _, digest = reference.partition("@")
        offered = engine.registry.get(tagged if digest == image_digest(tagged) else reference)
        if offered is None:
            return Refused(RefusalKind.IMAGE_NOT_FOUND, f"manifest for {reference} not found")
        if image.platform not in ("", offered):
            return Refused(
                RefusalKind.WRONG_PLATFORM, f"{reference} is not made for {image.platform}"
            )
        if progress is not None:
            progress(PullProgress(0, 0, 0, 0, has_sizes=False))
            progress(PullProgress(0, 1, 0, _LAYER_BYTES))
            progress(PullProgress(1, 1, _LAYER_BYTES, _LAYER_BYTES))
        engine.images[reference] = offered
        return PullResult(image_digest(reference), was_downloaded=not fits, platform=offered)

    async def pull_as(
        self,
        local_name: str,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Pull an image under another name, without the node's login."""
        engine = await self._get_engine()
        never = ImageOptions(local_name, image.platform, PullPolicy.NEVER)
        is_kept = local_name in engine.images and image.pull_policy is PullPolicy.MISSING
        if not is_kept and image.pull_policy is not PullPolicy.NEVER:
            digest = await self.resolve_image(image.reference, credentials)
            if isinstance(digest, Refused):
                return digest
            engine.images[local_name] = engine.registry[image.reference.partition("@")[0]]
        return await self.pull(never, progress=progress)

    # ---- container lifecycle

    async def create(self, request: ContainerRequest) -> CreateResult | Refused:
        """Create a container without starting it."""
        engine = await self._get_engine()
        created = engine.next_refusal(Call.CREATE) or engine.create(request)
        return (
            created
            if isinstance(created, Refused)
            else CreateResult(created.container_id, engine.drops)
        )

    async def start(
        self, container_id: str, *, last_started_unix_s: float = 0.0
    ) -> StartResult | Refused:
        """Start a container, unless it runs or was started since `last_started_unix_s`."""
        container = await self._find(container_id)
        if container is None:
            return Refused(RefusalKind.NOT_FOUND, f"No such container: {container_id}")
        if container.is_running or container.started_unix_s != last_started_unix_s:
            return StartResult(container_id)
        refused = self._engine.next_refusal(Call.START) or self._engine.start(container)
        return refused or StartResult(container_id)

    async def stop(self, container_id: str, *, signal: str, grace_s: float) -> None:
        """Send the signal, wait for the grace period, then kill."""
        container = await self._find(container_id)
        if container is None or not container.is_running:
            return
        self._engine.kill(container, signal or container.request.spec.stop_signal or "SIGTERM")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                await self._wait_for_exit(container)
        (await self._get_engine()).kill(container, "SIGKILL")

    async def set_paused(self, container_id: str, *, is_paused: bool) -> None:
        """Freeze a container's processes, or let them continue."""
        container = await self._find(container_id)
        if container is None or not container.is_running:
            raise NotFound("the container has exited")
        self._engine.set_paused(container_id, is_paused=is_paused)

    async def _wait_for_exit(self, container: FakeContainer) -> None:
        while container.is_running and container.container_id in self._engine.containers:
            await self._engine.change()

    async def remove(self, container_id: str) -> None:
        """Remove a container, killing it if it runs, and its anonymous volumes unless labelled."""
        container = await self._find(container_id)
        if container is not None:
            self._engine.remove(container)

    async def rename(self, container_id: str, name: str) -> None:
        """Give a container a name that no other one has."""
        container = await self._find(container_id)
        container.request = dataclasses.replace(container.request, name=name)

    async def wait(
        self, container_id: str, process_ended: Callable[[], None] = lambda: None
    ) -> Container | None:
        """Wait for a container's end and return it; None: it does not exist any more."""
        container = await self._find(container_id)
        while container is not None and container.state is not ContainerState.EXITED:
            await self._engine.change()
            if self._is_closed:
                raise Unavailable("the runtime was closed", retryable=False)
            with contextlib.suppress(Unavailable, DeadlineExceeded):
                container = await self._find(container_id)
        return None if container is None else container.seen()

    async def was_stopped(self, exited: Container) -> bool:
        """Return whether a test has ended the container's last run as `docker stop` does."""
        return (exited.container_id, exited.started_unix_s) in self._engine.stopped_runs

    async def was_oom_killed(self, container_id: str) -> bool:
        """Return whether a test marked the container as OOM-killed."""
        container = await self._find(container_id)
        return container is not None and container.seen().oom_killed

    # ---- state -----------------------------------------------------------------------------------

    async def inspect(self, container_id: str, *, seen_within_s: float = 0.0) -> Container | None:
        """Return the container, or None if it does not exist."""
        container = await self._find(container_id)
        return None if container is None else container.seen()

    async def list_containers(
        self, cluster_id: ClusterId, *, but: Collection[str] = (), task_id: TaskId | None = None
    ) -> tuple[Container, ...]:
        """Return all containers of the cluster but some, sorted by name."""
        engine = await self._get_engine()
        ours = [
            container.seen()
            for container in engine.containers.values()
            if container.request.identity.cluster_id == cluster_id
            and container.container_id not in but
            and task_id in (None, container.request.identity.task_id)
        ]
        return tuple(sorted(ours, key=lambda container: container.name))

    async def list_container_ids(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return the ids of the cluster's containers."""
        return frozenset(item.container_id for item in await self.list_containers(cluster_id))

    async def list_running_health(self, cluster_id: ClusterId) -> Mapping[str, Health]:
        """Return the health of the cluster's running containers by id."""
        containers = await self.list_containers(cluster_id)
        alive = (ContainerState.RUNNING, ContainerState.PAUSED)
        return {
            container.container_id: container.health
            for container in containers
            if container.state in alive
        }

    async def read_usage(self, container_ids: tuple[str, ...]) -> tuple[ContainerUsage, ...]:
        """Return the resource use of running containers."""
        engine = await self._get_engine()
        running = [engine.containers.get(container_id) for container_id in container_ids]
        return tuple(
            _usage(container, engine) for container in running if container and container.is_running
        )

    # ---- streams ---------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[RuntimeEvent]]:
        """Follow the events of containers from now on."""
        engine = await self._get_engine()
        listener = EventListener("")
        self._listeners.add(listener)
        engine.listen(listener)
        try:
            yield aiter(listener)
        finally:
            engine.leave(listener)
            self._listeners.discard(listener)

    @contextlib.asynccontextmanager
    async def logs(
        self, container_id: str, query: LogQuery
    ) -> AsyncIterator[AsyncIterator[LogChunk]]:
        """Read a container's log."""
        yield self._lines(await self._find(container_id), query)

    async def is_log_rotated(self, container_id: str) -> bool:
        """Return False: the fake keeps all lines."""
        await self._get_engine()
        return False

    async def _lines(
        self, container: FakeContainer | None, query: LogQuery
    ) -> AsyncIterator[LogChunk]:
        if container is None:
            return
        wanted = len(container.log) if query.tail_lines is None else query.tail_lines
        position = max(len(container.log) - wanted, 0)
        while True:
            for line in container.log[position:]:
                position += 1
                if query.until_unix_ns is not None and line.unix_ns > query.until_unix_ns:
                    return
                if query.since_unix_ns is None or line.unix_ns > query.since_unix_ns:
                    yield line
            if not query.follow or not container.is_running:
                return
            await self._get_engine()
            if position == len(container.log) and container.is_running:
                await self._engine.change()

    @contextlib.asynccontextmanager
    async def attach(self, container_id: str, *, tty: bool) -> AsyncIterator[ExecSession]:
        """Play the streams of a container's program, regardless of the container's state."""
        container = await self._find(container_id)
        if container is None:
            raise NotFound(f"there is no container {container_id}")
        request = ExecRequest((), tty=tty, stdin=container.request.spec.stdin_open)
        yield FakeExec(request, container.program)

    @contextlib.asynccontextmanager
    async def exec(self, container_id: str, request: ExecRequest) -> AsyncIterator[ExecSession]:
        """Run a command inside a running container."""
        container = await self._find(container_id)
        if container is None or not container.is_running:
            raise NotFound(f"container {container_id} does not run")
        session = FakeExec(request, self._engine.program(request.command))
        try:
            yield session
        finally:
            session.leave()

    @contextlib.asynccontextmanager
    async def read_archive(
        self, container_id: str, path: str, *, follow_link: bool = False
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Read a path of the container as a tar stream."""
        del follow_link  # there are no links in its containers
        files = await self._files(container_id)
        if path not in files:
            raise NotFound(f"there is no {path} in the container")
        yield _pieces(_pack_tar(files, path))

    async def _files(self, container_id: str) -> Files:
        """Return the files of a container or of an open volume; none where there is neither."""
        container = await self._find(container_id)
        return self._engine.opened.get(container_id, {}) if container is None else container.files

    async def write_archive(
        self, container_id: str, path: str, chunks: AsyncIterator[bytes], *, chown: bool = False
    ) -> None:
        """Unpack a tar stream into a directory of the container; its files have no owners."""
        files = await self._files(container_id)
        if files.get(path, b"") is not None:
            raise NotFound(f"{path} is no folder in the container")
        data = b"".join([chunk async for chunk in chunks])
        try:
            _unpack(files, path, data)
        except tarfile.TarError as err:
            raise InvalidRequest("this is not a tar archive") from err

    async def inspect_image(self, lookup: ImageLookup) -> ImageInfo:
        """Return the id of a local image and its digests in its repository, if it is there."""
        images = (await self._get_engine()).images
        by_id = (name for name in images if image_digest(name) == lookup.image_id)
        name = next(by_id, "") if lookup.image_id else lookup.reference
        if name not in images or lookup.platform not in ("", images[name]):
            return ImageInfo()
        digests = (name.partition("@")[2],) if "@" in name else ()
        content = image_digest(name) if lookup.with_identity else ""
        return ImageInfo(image_id=image_digest(name), digests=digests, content_digest=content)

    async def list_image_volumes(self, reference: str) -> tuple[str, ...] | Refused:
        """Return the paths that a local image declares with `VOLUME`."""
        engine = await self._get_engine()
        if reference not in engine.images:
            return Refused(RefusalKind.IMAGE_NOT_FOUND, f"No such image: {reference}")
        return engine.image_volumes.get(reference, ())

    async def read_image_healthcheck(self, image_id: str) -> Healthcheck | None:
        """Return the `HEALTHCHECK` of a local image; None: it declares none."""
        engine = await self._get_engine()
        for reference in engine.images:
            if image_digest(reference) == image_id:
                return engine.image_healthchecks.get(reference)
        raise NotFound(f"there is no image {image_id} on this node")

    async def resolve_image(
        self,
        reference: str,
        credentials: RegistryCredentials | None,
        *,
        with_node_login: bool = True,
    ) -> str | Refused:
        """Return the digest that a registry has for a reference; of its index, if it has one."""
        tagged, _, digest = reference.partition("@")
        if tagged in (await self._get_engine()).registry and digest in ("", image_digest(tagged)):
            return image_digest(tagged)
        return Refused(RefusalKind.IMAGE_NOT_FOUND, f"manifest for {reference} not found")

    async def fetch_registry_layers(
        self, image: ImageOptions, login: RegistryCredentials | None, with_node_login: bool = True
    ) -> tuple[str, ...] | Refused:
        """Return the one layer that an image has in its registry."""
        digest = await self.resolve_image(image.reference, login)
        return digest if isinstance(digest, Refused) else (digest,)

    @contextlib.asynccontextmanager
    async def save_image(self, image_id: str) -> AsyncIterator[AsyncIterator[bytes]]:
        """Read an image as an archive without tags; raises `NotFound` if it is missing."""
        images = (await self._get_engine()).images
        platforms = [
            platform for name, platform in images.items() if image_digest(name) == image_id
        ]
        if not platforms:
            raise NotFound(f"No such image: {image_id}")

        async def pieces() -> AsyncIterator[bytes]:
            yield _IMAGE_HEADER
            yield platforms[0].encode()

        yield pieces()

    async def import_image(self, reference: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an archive of `save_image` under a tag; raises `InvalidRequest` if it is none."""
        data = b"".join([chunk async for chunk in chunks])
        if b"manifest.json\0" in data:  # an upload
            data = _IMAGE_HEADER + b"linux/amd64"
        if not data.startswith(_IMAGE_HEADER):
            raise InvalidRequest("not an archive of an image")
        (await self._get_engine()).images[reference] = data.removeprefix(_IMAGE_HEADER).decode()

    async def list_image_layers(
        self, references: Sequence[str], *, with_others: bool = True
    ) -> tuple[LocalLayers, ...]:
        """Return the layers of local images; each has one, which no other shares."""
        images = (await self._get_engine()).images
        names = [name for name in references if name in images]
        others = [name for name in images if with_others and name not in names]
        return tuple(
            LocalLayers(
                image_digest(name),
                (image_digest(name),),
                name if name in names or is_sent(name) else "",
            )
            for name in (*names, *others)
        )

    async def assemble_image(
        self, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
    ) -> None:
        """Load an archive under a tag."""
        await self.import_image(reference, chunks)

    async def tag_image(self, image_id: str, reference: str) -> None:
        """Give a local image another name."""
        images = (await self._get_engine()).images
        images[reference] = next(images[name] for name in images if image_digest(name) == image_id)

    async def load_image(self, reference: str, image_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an image from an archive, unless the engine has it."""
        engine = await self._get_engine()
        if is_meant(reference, image_id, engine.loaded.get(reference, "")):
            return
        data = b"".join([chunk async for chunk in chunks])
        if not data:
            raise NotFound(f"there is no image {reference} on this node")
        try:
            engine.load(data)
        except (tarfile.TarError, KeyError, ValueError) as err:
            raise InvalidRequest(f"image {reference}: not an archive of an image") from err
        if not is_meant(reference, image_id, engine.loaded.get(reference, "")):
            raise InvalidRequest(f"image {reference}: the archive does not hold {image_id}")

    # ---- storage ---------------------------------------------------------------------------------

    async def list_storage(self, *, with_sizes: bool) -> StorageAnswer:
        """Return all images and volumes of the engine; its files have no size."""
        engine = await self._get_engine()
        specs = [
            (container.request, container.request.spec) for container in engine.containers.values()
        ]
        images = (
            StoredImage(
                image_digest(reference),
                (reference,),
                containers=sum(spec.image.reference == reference for _, spec in specs),
            )
            for reference in sorted(engine.images)
        )
        volumes = []
        for name in sorted(engine.volumes):
            labels = dict(engine.volume_labels.get(name, ()))
            all_users = list(engine.users(name))
            users = [user for user in all_users if user.container_id not in self._replaced_ids]
            slots = [
                user.request.identity.slot
                for user in users
                if user.is_running or user.container_id not in self._kept_ids
            ]
            volumes.append(
                StoredVolume(
                    name,
                    engine.volumes[name],
                    labels.get(LABEL_VOLUME_PROJECT, ""),
                    labels.get(LABEL_VOLUME_KEY, ""),
                    engine.now_unix_s(),
                    0 if with_sizes else None,
                    tuple(f"{slot.project}/{slot.service}.{slot.slot}" for slot in slots),
                    has_kept_container=len(slots) < len(users),
                    has_replaced_container=len(users) < len(all_users),
                )
            )
        return StorageAnswer(tuple(images), tuple(volumes), 0 if with_sizes else None)

    def set_kept_containers(self, kept_ids: frozenset[str], replaced_ids: frozenset[str]) -> None:
        """Replace the stopped containers that are not listed as users of volumes."""
        self._kept_ids, self._replaced_ids = kept_ids, replaced_ids

    async def remove_image(self, name: str) -> Refused | None:
        """Remove a name of an image, or an image by its id; refused while a container uses it."""
        engine = await self._get_engine()
        references = {
            reference for reference in engine.images if name in (reference, image_digest(reference))
        }
        if any(
            container.request.spec.image.reference in references
            for container in engine.containers.values()
        ):
            return Refused(RefusalKind.OTHER, f"conflict: {name} is in use", retryable=True)
        for reference in references:
            del engine.images[reference]
        return None

    async def remove_build_cache(self, unused_s: int = 0, kept_bytes: int = 0) -> int:
        """Remove what is kept for the next build: nothing is built here."""
        await self._get_engine()
        return 0

    @contextlib.asynccontextmanager
    async def open_volume(self, name: str) -> AsyncIterator[str]:
        """Give the id of a container that has a volume at `HELPER_VOLUME_PATH`, for archives."""
        engine = await self._get_engine()
        if name not in engine.volumes:
            raise NotFound(f"there is no volume {name} on this node")
        files = engine.volume_files.setdefault(name, {"/": None, HELPER_VOLUME_PATH: None})
        container_id = f"{name}:{id(files)}"
        engine.opened[container_id] = files
        try:
            yield container_id
        finally:
            engine.opened.pop(container_id, None)

    # ---- volumes ---------------------------------------------------------------------------------

    async def ensure_volume(self, request: VolumeRequest) -> Refused | None:
        """Create a volume if it does not exist, or has no data and was made with other options."""
        engine = await self._get_engine()
        if request.name in engine.volumes and needs_recreation(
            _volume(engine, request.name), request
        ):
            refused = await self.remove_volume(request.name)
            if refused is not None:
                return refused
        if request.name not in engine.volumes:
            engine.volumes[request.name] = request.driver
            engine.volume_labels[request.name] = request.labels
            engine.volume_options[request.name] = request.driver_opts
        return find_volume_conflict(_volume(engine, request.name), request)

    async def label_volume(self, name: str, labels: StringMap) -> None:
        """Add labels to an existing volume."""
        known = (await self._get_engine()).volume_labels
        known[name] = string_map(dict(known.get(name, ())) | dict(labels))

    async def keep_mounted_volumes(self, container_id: str) -> None:
        """Do nothing: the fake engine prunes no volumes."""

    async def keep_unused_volumes(self, cluster_id: ClusterId, external=()) -> None:
        """Do nothing."""

    async def release_volumes(self, cluster_id: ClusterId, names) -> None:
        """Do nothing."""

    async def list_task_volumes(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return none."""
        return frozenset()

    async def release_kept_volumes(self, cluster_id: ClusterId) -> None:
        """Do nothing."""

    async def find_volume_directory(self, name: str) -> str:
        """Return the directory that a test has given a volume; empty: none."""
        engine = await self._get_engine()
        if name not in engine.volumes:
            raise NotFound(f"there is no volume {name} on this node")
        return engine.volume_directories.get(name, "")

    async def list_mounts(self) -> tuple[ContainerMounts, ...]:
        """Return the mounts of running containers; a volume has a path if a test gave it one."""
        engine = await self._get_engine()
        running = [container for container in engine.containers.values() if container.is_running]
        listed = [_mounts(container, engine) for container in running]
        return tuple(sorted(listed, key=lambda mounts: mounts.name))

    async def find_volume(self, name: str) -> Volume | None:
        """Return a volume; None: there is none."""
        engine = await self._get_engine()
        return _volume(engine, name) if name in engine.volumes else None

    async def remove_engine_volume(self, name: str) -> Refused | None:
        """Remove a volume; the fake has no pool."""
        return await self.remove_volume(name)

    async def read_setup(self, container_id: str) -> ContainerSetup | None:
        """Return what a container runs and mounts, dray's or not; None: it does not exist."""
        container = (await self._get_engine()).containers.get(container_id)
        if container is None:
            return None
        request, slot = container.request, container.request.identity.slot
        owner = (slot.project, slot.service, request.identity.task_id)
        return ContainerSetup(
            request.name, request.spec, container.is_running, *owner, container_id=container_id
        )

    async def list_changed_paths(self, container_id: str) -> tuple[str, ...]:
        """Return what a container has added or modified outside its mounts; this may be slow."""
        files = [path for path, data in (await self._files(container_id)).items() if data]
        parents = {str(parent) for path in files for parent in PurePosixPath(path).parents[:-1]}
        return (*sorted(parents), *files)

    async def list_compose_containers(self, project: str) -> tuple[str, ...]:
        """Return the ids of a `docker compose` project's containers, running or not."""
        return ()

    async def volume_exists(self, name: str) -> bool:
        """Return whether a volume of that name is on this node."""
        return name in (await self._get_engine()).volumes

    async def list_volumes(self, label: tuple[str, str]) -> tuple[Volume, ...]:
        """Return the volumes with this label and value, sorted by name."""
        engine = await self._get_engine()
        return tuple(
            _volume(engine, name)
            for name, labels in sorted(engine.volume_labels.items())
            if label in labels
        )

    async def remove_volume(self, name: str) -> Refused | None:
        """Remove a volume with its data; refused while a container mounts it."""
        await self.make_way(name)
        async with self.while_removing(name):
            return await self._remove_unused_volume(name)

    async def _remove_unused_volume(self, name: str) -> Refused | None:
        engine = await self._get_engine()
        if engine.users(name):
            return Refused(RefusalKind.OTHER, f"remove {name}: volume is in use", retryable=True)
        engine.volumes.pop(name, None)
        engine.volume_labels.pop(name, None)
        engine.volume_options.pop(name, None)
        engine.volume_files.pop(name, None)
        return None

    async def close(self) -> None:
        """End all streams; containers keep running. It may be repeated."""
        self._is_closed = True
        for listener in self._listeners:
            listener.close()
        self._engine.wake()


def _volume(engine: FakeEngine, name: str) -> Volume:
    labels, options = engine.volume_labels.get(name, ()), engine.volume_options.get(name, ())
    return Volume(name, engine.volumes[name], labels, engine.now_unix_s(), options)


def _mounts(container: FakeContainer, engine: FakeEngine) -> ContainerMounts:
    writable = {engine.volume_directories.get(volume.name, "") for volume in container.volumes}
    read_only = set()
    for mount in container.request.spec.mounts:
        is_bind = mount.kind is MountKind.BIND
        path = mount.source if is_bind else engine.volume_directories.get(mount.source, "")
        (read_only if mount.read_only else writable).add(path)
    paths = (tuple(sorted(group - {""})) for group in (writable, read_only))
    return ContainerMounts(container.container_id, container.request.name, *paths)


def _usage(container: FakeContainer, engine: FakeEngine) -> ContainerUsage:
    """Return a use that grows with time: a tenth of one CPU."""
    age_s = engine.now_unix_s() - container.started_unix_s
    cpu_total_ns = round(max(age_s, 0) * _NANOSECONDS / 10) + 1
    return ContainerUsage(container.container_id, cpu_total_ns, _MEMORY_BYTES, 1, 0, 0, 0, 0)


def _pack_tar(files: dict[str, bytes | None], path: str) -> bytes:
    """Return a path and everything below it as a tar archive."""
    buffer = io.BytesIO()
    parent = posixpath.dirname(path).rstrip("/") + "/"
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in sorted(files.items()):
            if name != path and not name.startswith(path.rstrip("/") + "/"):
                continue
            entry = tarfile.TarInfo(name.removeprefix(parent) or ".")
            entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            entry.size = len(content or b"")
            archive.addfile(entry, io.BytesIO(content or b""))
    return buffer.getvalue()


def _unpack(files: dict[str, bytes | None], path: str, data: bytes) -> None:
    with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
        for entry in archive:
            name = posixpath.normpath(posixpath.join(path, entry.name))
            content = data[entry.offset_data : entry.offset_data + entry.size]
            if name in files and (files[name] is None) != entry.isdir():
                raise FailedPrecondition(f"cannot overwrite {name} with another kind of file")
            files[name] = None if entry.isdir() else content


async def _pieces(data: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(data), _PIECE_BYTES):
        yield data[start : start + _PIECE_BYTES]
