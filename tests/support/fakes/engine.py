"""The in-memory container engine behind `FakeRuntime`.

It runs no processes: a `FakeProgram` defines what a command prints and how it ends. The engine
holds everything that outlives an adapter: containers, images, volumes. It is deterministic; time
comes from the caller's clock and the event loop.

Tests and simulations control its faults: it can be unreachable, silent, restarted or rebooted, it
can refuse the next call, and a container can end or change its health at any moment.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import io
import json
import re
import signal
import tarfile
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from dray.errors import DeadlineExceeded, InvalidRequest, Unavailable
from dray.model import Health, Healthcheck, HealthcheckKind, MountKind, StringMap
from dray.node.runtime.core.exits import SIGNAL_EXIT_CODE_BASE, describe_check_failure
from dray.node.runtime.docker.core.create_request import build_create_body, list_required_volumes
from dray.node.runtime.interface import (
    Container,
    ContainerRequest,
    ContainerState,
    LogChunk,
    LogStream,
    MountedVolume,
    RefusalKind,
    Refused,
    RuntimeEvent,
    RuntimeEventKind,
)
from dray.node.runtime.listener import RECONNECTED_EVENT, EventListener

__all__ = ["Call", "FakeContainer", "FakeEngine", "FakeProgram", "Files", "image_digest"]

Files: TypeAlias = dict[str, bytes | None]
"""File contents by absolute path; None is a directory."""

LOG_LINES_MAX: Final = 100_000
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_NANOSECONDS: Final = 1_000_000_000
_PID_FIRST: Final = 1000
_DOCKER_INTERVAL_S: Final = 30.0  # Docker's defaults for a health check
_DOCKER_RETRIES: Final = 3


@dataclass(frozen=True, slots=True)
class FakeProgram:
    """The behaviour of a command.

    Attributes:
        exit_code: Status with which it ends by itself; None: it runs until it is stopped.
        runs_s: Seconds until it ends by itself.
        output: The lines that it prints at its start.
        ignores: Signals that it ignores, such as "SIGTERM".
        signal_exit_code: Status when a signal ends it; None: 128 and the signal's number.
        refusal: The command cannot be executed.
        copies_input: By exec: it prints its input.
        shows_size: By exec: it prints the rows and columns of its terminal.
    """

    exit_code: int | None = None
    runs_s: float = 0.0
    output: tuple[tuple[LogStream, bytes], ...] = ()
    ignores: frozenset[str] = frozenset()
    signal_exit_code: int | None = None
    refusal: RefusalKind | None = None
    copies_input: bool = False
    shows_size: bool = False


class Call(enum.Enum):
    """Calls whose refusal can be scripted."""

    PULL = 1
    CREATE = 2
    START = 3


class _Reach(enum.Enum):
    """Whether the engine responds."""

    HERE = 1
    AWAY = 2
    SILENT = 3


@dataclass(slots=True, eq=False)
class FakeContainer:
    """A container of the fake engine.

    Attributes:
        container_id: Its id.
        request: The request that created it.
        program: The behaviour of its command.
        state: Its state.
        health: Result of its health check.
        exit_code: Status, once it ended.
        oom_killed: Whether the kernel killed it for memory.
        error: The error at its start.
        pid: Its process id while it runs.
        started_unix_s: When it started.
        finished_unix_s: When it ended.
        log: Its output.
        files: Content of its files by absolute path; None is a folder.
        timers: Its pending changes.
        check_failure: How its check failed.
        volumes: Its writable volumes.
    """

    container_id: str
    request: ContainerRequest
    program: FakeProgram
    state: ContainerState = ContainerState.CREATED
    health: Health = Health.NONE
    exit_code: int | None = None
    oom_killed: bool = False
    error: str = ""
    pid: int = 0
    started_unix_s: float = 0.0
    finished_unix_s: float = 0.0
    log: list[LogChunk] = field(default_factory=list)
    files: dict[str, bytes | None] = field(
        default_factory=lambda: dict.fromkeys(("/", "/etc", "/root"))
    )
    timers: list[asyncio.TimerHandle] = field(default_factory=list)
    check_failure: str = ""
    failed_check: tuple[int, str] | None = None
    volumes: tuple[MountedVolume, ...] = ()

    @property
    def is_running(self) -> bool:
        """Whether its main process runs or is paused."""
        return self.state in (ContainerState.RUNNING, ContainerState.PAUSED)

    def seen(self) -> Container:
        """Return it as the runtime's interface describes it."""
        security = self.request.spec.security
        modes = (self.request.network.name, security.pid_mode, security.ipc_mode)
        return Container(
            container_id=self.container_id,
            name=self.request.name,
            identity=self.request.identity,
            state=self.state,
            health=self.health,
            exit_code=self.exit_code,
            oom_killed=self.oom_killed,
            error=self.error,
            pid=self.pid,
            started_unix_s=self.started_unix_s,
            finished_unix_s=self.finished_unix_s,
            image_digest=image_digest(self.request.spec.image.reference),
            ipv4_address=self.request.network.ipv4_address if self.is_running else "",
            check_failure=self.check_failure,
            failed_check=self.failed_check,
            volumes=self.volumes,
            has_task_scoped_volumes=self.request.has_task_scoped_volumes,
            requested_address=self.request.network.ipv4_address,
            mount_sources=tuple((m.target, m.source) for m in self.request.spec.mounts if m.source),
            joined_ids=frozenset(
                mode.removeprefix("container:") for mode in modes if mode.startswith("container:")
            ),
        )


class FakeEngine:
    """An engine in memory, with methods that cause faults.

    Attributes:
        images: Platform ("linux/amd64") of every image on the node, by reference.
        image_volumes: The `VOLUME` paths of images, by reference.
        image_healthchecks: The `HEALTHCHECK` of images, by reference.
        registry: Platform of every image that can be pulled, by reference.
        loaded: Id of every image that came as an archive, by reference.
        volumes: Driver of every volume, by name.
        volume_labels: Labels of every volume that was created by `ensure_volume`, by name.
        volume_options: The options of its driver.
        volume_directories: The real directory of each volume that a test has given one.
        volume_files: Files that were copied into volumes, by the volumes' names.
        opened: Files of the volumes that are open for copies, by the ids of their containers.
        networks: Names of its networks.
        host_paths: Paths that exist on the node, for bind mounts that do not create their source.
        programs: Behaviour of commands; `default_program` applies to all others.
        live_restore: Whether containers outlive a restart of the engine.
        drops: Settings that its machine does not support.
        platform: The node's platform.
        containers: By id.
    """

    def __init__(
        self,
        now_unix_s: Callable[[], float],
        *,
        images: Iterable[str] = (),
        programs: Mapping[tuple[str, ...], FakeProgram] | None = None,
        platform: str = "linux/amd64",
    ) -> None:
        """Make an engine with some images of its own platform."""
        self.now_unix_s = now_unix_s
        self.platform = platform
        self.images = dict.fromkeys(images, platform)
        self.image_volumes: dict[str, tuple[str, ...]] = {}
        self.image_healthchecks: dict[str, Healthcheck] = {}
        self.loaded: dict[str, str] = {}
        self.stopped_runs: set[tuple[str, float]] = set()
        self.registry: dict[str, str] = {}
        self.volumes: dict[str, str] = {}
        self.volume_labels: dict[str, StringMap] = {}
        self.volume_options: dict[str, StringMap] = {}
        self.volume_directories: dict[str, str] = {}
        self.volume_files: dict[str, Files] = {}
        self.opened: dict[str, Files] = {}
        self.networks = {"none", "host", "bridge"}
        self.host_paths: set[str] = set()
        self.programs = dict(programs or {})
        self.default_program = FakeProgram()
        self.live_restore = True
        self.drops: tuple[str, ...] = ()
        self.containers: dict[str, FakeContainer] = {}
        self._reach = _Reach.HERE
        self._made = 0
        self._refusals: defaultdict[Call, deque[Refused]] = defaultdict(deque)
        self._listeners: set[EventListener] = set()
        self._changed = asyncio.Event()

    # ---- faults and changes ----------------------------------------------------------------------

    def go_away(self) -> None:
        """Become unreachable; containers keep running."""
        self._reach = _Reach.AWAY
        self.wake()

    def fall_silent(self) -> None:
        """Stop responding; containers keep running."""
        self._reach = _Reach.SILENT
        self.wake()

    def come_back(self) -> None:
        """Respond again; without `live_restore` the containers have exited meanwhile."""
        if not self.live_restore and self._reach is _Reach.AWAY:
            self._end_all(137)
        self._reach = _Reach.HERE
        for listener in self._listeners:
            listener.put(RECONNECTED_EVENT)
        self.wake()

    def reboot(self) -> None:
        """Reboot the host: all containers have exited, and still exist."""
        self.go_away()
        self._end_all(255)
        self.come_back()

    def refuse(self, call: Call, refused: Refused) -> None:
        """Refuse the next call of that kind; repeated calls queue further refusals."""
        self._refusals[call].append(refused)

    def end(self, container_id: str, exit_code: int, *, oom_killed: bool = False) -> None:
        """End a running container as if by itself."""
        container = self.containers[container_id]
        assert container.is_running, "only what runs can end"
        if oom_killed:
            container.oom_killed = True
            self.emit(RuntimeEventKind.OOM, container)
        self._end(container, exit_code)

    def stop_by_user(self, container_id: str) -> None:
        """End a running container as `docker stop` does."""
        self.stopped_runs.add((container_id, self.containers[container_id].started_unix_s))
        self.end(container_id, 0)

    def set_health(self, container_id: str, health: Health, reason: str = "") -> None:
        """Change the health of a container, with the failure of its check."""
        container = self.containers[container_id]
        container.health, container.check_failure, container.failed_check = health, reason, None
        self.emit(RuntimeEventKind.HEALTH, container)

    def fail_check(self, container_id: str, exit_code: int, output: str) -> None:
        """Make a container unhealthy, with what its check has printed."""
        self.set_health(container_id, Health.UNHEALTHY, describe_check_failure(exit_code, output))
        self.containers[container_id].failed_check = exit_code, output

    def set_paused(self, container_id: str, *, is_paused: bool) -> None:
        """Pause or unpause a container, as `docker pause` does."""
        container = self.containers[container_id]
        container.state = ContainerState.PAUSED if is_paused else ContainerState.RUNNING
        self.emit(RuntimeEventKind.PAUSE_CHANGED, container)

    def write_log(self, container_id: str, origin: LogStream, line: bytes) -> None:
        """Add a line to a container's log."""
        log = self.containers[container_id].log
        unix_ns = round(self.now_unix_s() * _NANOSECONDS)
        # As on a real engine, the lines of a container have different times.
        unix_ns = max(unix_ns, log[-1].unix_ns + 1 if log else 0)
        log.append(LogChunk(origin, unix_ns, line))
        del log[:-LOG_LINES_MAX]
        self.wake()

    # ---- called by the adapter -------------------------------------------------------------------

    def load(self, archive: bytes) -> None:
        """Load the images of an archive of `docker save`.

        Raises:
            tarfile.TarError: It is not a tar archive.
            KeyError: It lacks a file.
            ValueError: A file is malformed.
        """
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            members = {member.name: member for member in files.getmembers()}

            def content(name: str) -> bytes:
                member = members[name]
                return archive[member.offset_data :][: member.size]

            for image in json.loads(content("manifest.json")):
                image_id = f"sha256:{hashlib.sha256(content(image['Config'])).hexdigest()}"
                for reference in image["RepoTags"]:
                    self.loaded[reference] = image_id
                    self.images[reference] = self.platform

    def check_reach(self) -> None:
        """Raise the error of an engine that is unreachable or silent."""
        if self._reach is _Reach.AWAY:
            raise Unavailable("cannot connect to the Docker Engine")
        if self._reach is _Reach.SILENT:
            raise DeadlineExceeded("the Docker Engine does not respond")

    def next_refusal(self, call: Call) -> Refused | None:
        """Return the next scripted refusal for a call, if there is one."""
        waiting = self._refusals[call]
        return waiting.popleft() if waiting else None

    def listen(self, listener: EventListener) -> None:
        """Send events to a listener from now on."""
        self._listeners.add(listener)

    def leave(self, listener: EventListener) -> None:
        """Send no more events to a listener."""
        self._listeners.discard(listener)

    async def change(self) -> None:
        """Wait until anything changes."""
        await self._changed.wait()

    def program(self, command: tuple[str, ...]) -> FakeProgram:
        """Return the behaviour of a command."""
        return self.programs.get(command, self.default_program)

    def create(self, request: ContainerRequest) -> FakeContainer | Refused:
        """Create a container, with the checks of a real engine in the same order."""
        made = build_create_body(request)
        if isinstance(made, Refused):
            return made
        refused = self._refusal(request)
        if refused is not None:
            return refused
        self._made += 1
        spec = request.spec
        command = (*(spec.entrypoint or ()), *(spec.command or ()))
        container_id = hashlib.sha256(f"container {self._made}".encode()).hexdigest()
        container = FakeContainer(container_id, request, self.program(command))
        container.volumes = tuple(self._mount_volumes(request))
        self.containers[container_id] = container
        self.emit(RuntimeEventKind.CREATED, container)
        return container

    def _mount_volumes(self, request: ContainerRequest) -> Iterable[MountedVolume]:
        """Yield the writable volumes of a new container, creating the anonymous ones."""
        former = self.containers.get(request.volumes_from)
        sources = dict.fromkeys(self.image_volumes.get(request.spec.image.reference, ()), "")
        taken = {mount.target: mount for mount in former.volumes} if former is not None else {}
        for mount in request.spec.mounts:
            taken.pop(mount.target, None)
            sources.pop(mount.target, None)
            if mount.kind is MountKind.VOLUME and not mount.read_only:
                sources[mount.target] = mount.source
        yield from taken.values()
        for target, source in sources.items():
            if target not in taken:
                name = source or f"anonymous-{self._made}-{target}"
                self.volumes.setdefault(name, "local")
                yield MountedVolume(target, name, is_anonymous=not source)

    def _refusal(self, request: ContainerRequest) -> Refused | None:
        spec, image = request.spec, request.spec.image
        for name in list_required_volumes(spec):
            if name not in self.volumes:
                return Refused(RefusalKind.VOLUME_MISSING, f"volume {name} is not on this node")
        if not _NAME.fullmatch(request.name):
            return Refused(RefusalKind.INVALID, f"Invalid container name ({request.name})")
        if any(container.request.name == request.name for container in self.containers.values()):
            text = f'The container name "/{request.name}" is already in use by container'
            return Refused(RefusalKind.NAME_TAKEN, text, retryable=True)
        local = self.images.get(image.reference)
        if local is None:
            return Refused(RefusalKind.IMAGE_NOT_FOUND, f"No such image: {image.reference}")
        if image.platform not in ("", local):
            text = f"{image.reference} is {local}, not {image.platform}"
            return Refused(RefusalKind.WRONG_PLATFORM, text)
        for mount in spec.mounts:
            is_kept = mount.bind is not None and not mount.bind.create_host_path
            if mount.kind is MountKind.BIND and is_kept and mount.source not in self.host_paths:
                text = f"bind source path does not exist: {mount.source}"
                return Refused(RefusalKind.MOUNT_MISSING, text)
        return None

    def start(self, container: FakeContainer) -> Refused | None:
        """Start a container that does not run."""
        refused = self._start_refusal(container)
        if refused is not None:
            container.error = refused.message
            return refused
        container.state = ContainerState.RUNNING
        container.error, container.exit_code, container.oom_killed = "", None, False
        # As on a real engine, the runs of a container have different times.
        container.started_unix_s = max(self.now_unix_s(), container.started_unix_s + 1e-6)
        container.pid = _PID_FIRST + self._made
        self.emit(RuntimeEventKind.STARTED, container)
        for origin, line in container.program.output:
            self.write_log(container.container_id, origin, line)
        self._watch_health(container)
        if container.program.exit_code is not None:
            code = container.program.exit_code
            self._schedule(container, container.program.runs_s, lambda: self._end(container, code))
        return None

    def _start_refusal(self, container: FakeContainer) -> Refused | None:
        if container.program.refusal is not None:
            text = "unable to start container process"
            return Refused(container.program.refusal, text)
        network = container.request.network
        if network.name not in self.networks and not network.name.startswith("container:"):
            return Refused(RefusalKind.NETWORK_MISSING, f"network {network.name} not found")
        for other in self.containers.values():
            if other is container or not other.is_running:
                continue
            theirs = other.request.network
            if network.ipv4_address and network.ipv4_address == theirs.ipv4_address:
                return Refused(RefusalKind.ADDRESS_TAKEN, "Address already in use", retryable=True)
            taken = {(port.host_ip, port.published, port.protocol) for port in theirs.ports}
            for port in network.ports:
                if (port.host_ip, port.published, port.protocol) in taken:
                    text = f"Bind for {port.host_ip}:{port.published} failed: port is taken"
                    return Refused(RefusalKind.PORT_TAKEN, text, retryable=True)
        return None

    def kill(self, container: FakeContainer, name: str) -> None:
        """Send a signal to a container that runs.

        Raises:
            InvalidRequest: There is no such signal.
        """
        number = _signal_number(name)
        program = container.program
        if not container.is_running:
            return
        if number == signal.SIGKILL:
            self._end(container, SIGNAL_EXIT_CODE_BASE + number)
        elif signal.Signals(number).name not in program.ignores:
            code = program.signal_exit_code
            self._end(container, SIGNAL_EXIT_CODE_BASE + number if code is None else code)

    def remove(self, container: FakeContainer) -> None:
        """Stop and remove a container."""
        if container.is_running:
            self._end(container, 137)
        for timer in container.timers:
            timer.cancel()
        del self.containers[container.container_id]
        anonymous = {mount.name for mount in container.volumes if mount.is_anonymous}
        if not anonymous & self.volume_labels.keys():
            for name in anonymous:
                if not self.users(name):
                    self.volumes.pop(name, None)
        self.emit(RuntimeEventKind.REMOVED, container)

    def users(self, name: str) -> list[FakeContainer]:
        """Return the containers that mount a volume."""
        return [
            container
            for container in self.containers.values()
            if name in list_required_volumes(container.request.spec)
            or any(mount.name == name for mount in container.volumes)
        ]

    def emit(self, kind: RuntimeEventKind, container: FakeContainer) -> None:
        """Send an event to the listeners, unless the engine is unreachable."""
        if self._reach is _Reach.HERE:
            request = container.request
            event = RuntimeEvent(kind, container.container_id, request.identity, self.now_unix_s())
            for listener in self._listeners:
                listener.put(event)
        self.wake()

    # ---- internal --------------------------------------------------------------------------------

    def wake(self) -> None:
        """Wake all tasks that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()

    def _schedule(self, container: FakeContainer, delay_s: float, act: Callable[[], None]) -> None:
        container.timers.append(asyncio.get_running_loop().call_later(delay_s, act))

    def _end(self, container: FakeContainer, exit_code: int) -> None:
        for timer in container.timers:
            timer.cancel()
        container.timers.clear()
        container.state = ContainerState.EXITED
        container.exit_code = exit_code
        container.finished_unix_s = self.now_unix_s()
        container.pid = 0
        self.emit(RuntimeEventKind.DIED, container)

    def _end_all(self, exit_code: int) -> None:
        for container in self.containers.values():
            if container.is_running:
                self._end(container, exit_code)

    def _watch_health(self, container: FakeContainer) -> None:
        """Schedule the check's result: healthy after one interval, unhealthy after all retries."""
        check: Healthcheck | None = container.request.spec.healthcheck
        if check is None or check.kind in (HealthcheckKind.DISABLED, HealthcheckKind.INHERIT):
            return
        container.health = Health.STARTING
        interval_s = _DOCKER_INTERVAL_S if check.interval_s is None else check.interval_s
        program = self.program(check.command)
        exit_code = program.exit_code or 0
        tries = check.retries or _DOCKER_RETRIES if exit_code else 1
        output = b"\n".join(line for _, line in program.output).decode(errors="replace")

        def found() -> None:
            if exit_code:
                self.fail_check(container.container_id, exit_code, output)
            else:
                self.set_health(container.container_id, Health.HEALTHY)

        self._schedule(container, interval_s * tries, found)


def image_digest(reference: str) -> str:
    """Return the id of an image of the fake engine."""
    return f"sha256:{hashlib.sha256(reference.encode()).hexdigest()}"


def _signal_number(name: str) -> int:
    if name.isdecimal() and int(name) in signal.valid_signals():
        return int(name)
    full = name if name.startswith("SIG") else f"SIG{name}"
    if full in signal.Signals.__members__:
        return signal.Signals[full]
    raise InvalidRequest(f"Invalid signal: {name}")
