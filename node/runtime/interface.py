"""Defines the container runtime interface, through which the agent uses Docker.

`DockerRuntime` and `FakeRuntime` implement it; `tests/contract/runtime` runs the same tests on
both. It knows containers, not tasks: the state machine in `node/agent/core` decides which
attempt comes next.

There are two kinds of failure. A refusal that concerns one container (no such image, address taken,
command not found) is a returned `Refused`, which ends the attempt. When the engine itself does not
respond, methods raise `Unavailable`: a fault of the node, while containers may keep running.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final, Protocol

from dray.model import (
    ContainerSpec,
    DeviceRequest,
    Health,
    Healthcheck,
    ImageOptions,
    Mount,
    MountKind,
    SlotKey,
    StringMap,
)
from dray.names import ClusterId, TaskId
from dray.node.runtime.failures import EngineFailures
from dray.node.runtime.setups import ContainerSetup
from dray.node.runtime.usage import ContainerUsage
from dray.views import ImageInfo, ImageLookup, StorageAnswer

HELPER_VOLUME_PATH: Final = "/volume"
# Of targets with both a volume and a tmpfs: the engine counts the volume as used, and hides it.
HIDDEN_VOLUME_PREFIX: Final = "/dev/.dray-volume-"
"""The path at which the container of `Runtime.open_volume` mounts the volume."""


@dataclass(frozen=True, slots=True)
class ContainerIdentity:
    """The task that a container belongs to; stored in its labels, for adoption by a later daemon.

    Attributes:
        attempt: Number of the container among those of its task, from 1.
        slot: The slot, with project and service.
    """

    cluster_id: ClusterId
    task_id: TaskId
    attempt: int
    slot: SlotKey


@dataclass(frozen=True, slots=True)
class HostPortBinding:
    """A port of the node that Docker forwards to the container (published in host mode)."""

    target: int
    published: int
    protocol: str = "tcp"
    host_ip: str = ""


@dataclass(frozen=True, slots=True)
class ContainerNetwork:
    """How a container is attached.

    Attributes:
        name: Docker network, "host", "none" or "container:<id>".
        ipv4_address: Address from dray's allocator; empty with host and none.
        ipv6_address: Address from dray's allocator; empty without one.
        mac_address: Hardware address; empty: Docker's choice.
        resolv_conf: File on the node to mount as /etc/resolv.conf; empty: Docker's own.
        ports: Ports that Docker forwards.
        nameserver: Where Docker's resolver at 127.0.0.11 forwards to first; empty: its default.
    """

    name: str = "none"
    ipv4_address: str = ""
    ipv6_address: str = ""
    mac_address: str = ""
    resolv_conf: str = ""
    ports: tuple[HostPortBinding, ...] = ()
    nameserver: str = ""


@dataclass(frozen=True, slots=True)
class ContainerRequest:
    """A container to create, in every detail.

    Attributes:
        name: Docker name, unique on the engine.
        identity: The task that it belongs to.
        spec: Its specification. Volume sources are full Docker volume names; configs and secrets
            are in `files` already.
        network: How it is attached.
        devices: Requests to device drivers.
        files: (path on the node, path in the container) of configs and secrets, mounted read-only.
        hostname: Its host name.
        environment: Variables that dray sets (`DRAY_…`); those of the spec override them.
        volumes_from: Container whose anonymous volumes it gets, including those that the image
            declares; empty: it gets new ones.
        has_task_scoped_volumes: Marks the container: its anonymous volumes are not to outlive its
            task.
        is_job: Its output may be its result, so its log is rotated much later by default.
        is_attached: Its standard input ends with that of its first attachment.
        reserved_memory_bytes: Memory that the kernel reclaims last; 0: none.
        default_oom_score: Its `oom_score_adj`, unless the spec has one.
    """

    name: str
    identity: ContainerIdentity
    spec: ContainerSpec
    network: ContainerNetwork = ContainerNetwork()
    devices: tuple[DeviceRequest, ...] = ()
    files: tuple[tuple[str, str], ...] = ()
    hostname: str = ""
    environment: StringMap = ()
    volumes_from: str = ""
    has_task_scoped_volumes: bool = False
    is_job: bool = False
    is_attached: bool = False
    reserved_memory_bytes: int = 0
    default_oom_score: int = 0


@dataclass(frozen=True, slots=True)
class MountedVolume:
    """A container's writable volume; `is_plain_anonymous_volume` if the engine created it."""

    target: str
    name: str
    is_anonymous: bool = False


class ContainerState(enum.Enum):
    """State of a container."""

    CREATED = 1
    RUNNING = 2
    PAUSED = 3
    EXITED = 4
    """Ended, or dead."""


@dataclass(frozen=True, slots=True)
class Container:
    """A container as the engine describes it.

    Attributes:
        name: Docker name.
        identity: The task that it belongs to, from its labels; None: not one of dray's.
        health: Result of its health check.
        exit_code: Exit status, once EXITED.
        oom_killed: Whether the kernel killed it for memory.
        error: Docker's error at its start; empty: none.
        pid: Process id of its main process in the engine's namespace; 0 unless it runs.
        started_unix_s: When it started last; 0: never.
        finished_unix_s: When it ended last; 0: never.
        image_digest: Id of its image.
        ipv4_address: Its address on its network; empty without one.
        damage: Why the engine cannot describe it, or cannot start it again; empty: it can. Only
            its id, name, identity, state and mounts are certain then.
        check_failure: How its health check failed, with its last output, on one line of at most 400
            characters; empty unless it is UNHEALTHY.
        volumes: Its writable volumes.
        has_task_scoped_volumes: As in its request.
        failed_checks_unix_s: Start and end of the health checks that make it UNHEALTHY. Those that
            the engine no longer lists are estimated, as one span.
        has_memory_limit: Whether its memory is limited.
        exposed_ports: Those of its image and its host ports, such as "80/tcp".
        is_ended_by_engine: It has EXITED because the engine was restarted.
        failed_check: The exit code and the unfiltered output behind `check_failure`.
        requested_address: The IPv4 address that it was created with; empty: none.
        mount_sources: The volume or the path of the node behind each mount, by target.
        joined_ids: The containers whose network, PID or IPC namespace it shares.
        chosen_name: Its service's `container_name`, to which the node may rename it.
    """

    container_id: str
    name: str
    identity: ContainerIdentity | None
    state: ContainerState
    health: Health = Health.NONE
    exit_code: int | None = None
    oom_killed: bool = False
    error: str = ""
    pid: int = 0
    started_unix_s: float = 0.0
    finished_unix_s: float = 0.0
    image_digest: str = ""
    ipv4_address: str = ""
    damage: str = ""
    check_failure: str = ""
    volumes: tuple[MountedVolume, ...] = ()
    has_task_scoped_volumes: bool = False
    failed_checks_unix_s: tuple[tuple[float, float], ...] = ()
    has_memory_limit: bool = False
    exposed_ports: tuple[str, ...] = ()
    is_ended_by_engine: bool = False
    failed_check: tuple[int, str] | None = None
    requested_address: str = ""
    mount_sources: StringMap = ()
    joined_ids: frozenset[str] = frozenset()
    stop_signal: str = "SIGTERM"
    chosen_name: str = ""

    @property
    def is_alive(self) -> bool:
        """Whether it runs or is paused."""
        return self.state in (ContainerState.RUNNING, ContainerState.PAUSED)


@dataclass(frozen=True, slots=True)
class ContainerMounts:
    """The paths of the node that a container mounts, as volumes or bind mounts; each sorted."""

    container_id: str
    name: str
    writable_paths: tuple[str, ...] = ()
    read_only_paths: tuple[str, ...] = ()


class RefusalKind(enum.Enum):
    """Why the engine refused a request for one container or image."""

    IMAGE_NOT_FOUND = 1
    IMAGE_DENIED = 2
    """The registry requires other credentials."""
    REGISTRY_UNREACHABLE = 3
    WRONG_PLATFORM = 4
    NAME_TAKEN = 5
    ADDRESS_TAKEN = 6
    PORT_TAKEN = 7
    MOUNT_MISSING = 8
    VOLUME_MISSING = 9
    COMMAND_NOT_FOUND = 10
    COMMAND_NOT_EXECUTABLE = 11
    DISK_FULL = 12
    DEVICE_MISSING = 13
    INVALID = 14
    """The request is malformed."""
    NOT_FOUND = 15
    """The container does not exist."""
    OTHER = 16
    NETWORK_MISSING = 17
    """The Docker network, or the container whose network is shared, does not exist."""
    HOST_FAILED = 18
    """Something outside the container has failed: a share, a log collector, a runtime's hook."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The engine refused a request. The call has changed nothing.

    Attributes:
        message: The engine's message, on one line of at most 500 characters.
        retryable: Whether the same call may succeed later by itself (registry unreachable, port
            still in use …).
    """

    kind: RefusalKind
    message: str
    retryable: bool = False


@dataclass(frozen=True, slots=True)
class CreateResult:
    """The container exists and has never run.

    Attributes:
        dropped_settings: Settings that the container lacks because this host does not support them,
            by their names in a Compose file.
    """

    container_id: str
    dropped_settings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StartResult:
    """The container's main process was executed; it may have ended since."""

    container_id: str


class RuntimeEventKind(enum.Enum):
    """What happened to a container."""

    CREATED = 1
    STARTED = 2
    DIED = 3
    OOM = 4
    HEALTH = 5
    REMOVED = 6
    RECONNECTED = 7
    """Events were lost, for instance with the connection: all containers must be inspected."""
    PAUSE_CHANGED = 8
    """It was paused or unpaused."""


@dataclass(frozen=True, slots=True)
class RuntimeEvent:
    """A hint that a container has changed: inspect it to learn its state.

    Attributes:
        kind: What happened.
        container_id: The container; empty with RECONNECTED.
        identity: The task that it belongs to, if its labels name one.
        unix_s: When, by the engine's clock.
    """

    kind: RuntimeEventKind
    container_id: str
    identity: ContainerIdentity | None
    unix_s: float


class LogStream(enum.Enum):
    """Origin of a log line; a container with a terminal has only STDOUT."""

    STDOUT = 1
    STDERR = 2


@dataclass(frozen=True, slots=True)
class LogChunk:
    """A line of a container's log without its newline; longer lines come in parts of 64 KiB."""

    stream: LogStream
    unix_ns: int
    data: bytes
    partial: bool = False
    follows_damage: bool = False  # lines directly before this one may be lost


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Selects a part of a container's log.

    Attributes:
        follow: Wait for more until the container ends.
        since_unix_ns: Only lines after this time; None: from the start.
        until_unix_ns: Only lines up to this time; None: to the end.
        tail_lines: Only so many of the last existing lines; None: all. Applied before the times.
        last_lines: All but so many of the last matching lines within the times may be left out.
        find_lines: Returns the indexes of a text's matching lines; the others may be left out.
    """

    follow: bool = False
    since_unix_ns: int | None = None
    until_unix_ns: int | None = None
    tail_lines: int | None = None
    last_lines: int | None = None
    find_lines: Callable[[bytes], list[int]] | None = None


@dataclass(frozen=True, slots=True)
class ExecRequest:
    """A command to run inside a running container."""

    command: tuple[str, ...]
    user: str = ""
    working_dir: str = ""
    environment: StringMap = ()
    tty: bool = False
    stdin: bool = False
    privileged: bool = False
    terminal_size: tuple[int, int] | None = None
    """(columns, rows) of the terminal. It is set shortly after the command has started."""


class ProcessStreams(Protocol):
    """The standard streams of a command in a container.

    Leaving its context disconnects from the command without killing it.
    """

    def output(self) -> AsyncIterator[tuple[LogStream, bytes]]:
        """Yield output as it arrives, in pieces that need not be lines, until the command ends."""
        ...

    async def write(self, data: bytes) -> None:
        """Send up to 64 KiB of input; waits while the command does not read."""
        ...

    async def close_input(self) -> None:
        """Close the command's input."""
        ...

    async def resize(self, columns: int, rows: int) -> None:
        """Set the size of the terminal."""
        ...

    async def send_signal(self, signal: str) -> None:
        """Send a signal ("SIGINT") to the command's process; no error if it has ended.

        Raises:
            InvalidRequest: There is no such signal.
        """
        ...


class Attachment(ProcessStreams, Protocol):
    """The standard streams of a container's main process."""

    def share_input(self) -> int | None:
        """Return the descriptor whose closing ends the input, if any; stop buffering writes."""
        ...


class ExecSession(ProcessStreams, Protocol):
    """A command that runs beside a container's main process."""

    async def exit_code(self) -> int:
        """Wait for the command's end and return its exit status."""
        ...


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """A description of the engine and its host.

    Attributes:
        version: Version of Docker.
        os: "linux".
        architecture: As in image platforms: "amd64", "arm64".
        data_root: Its data directory on the node.
        live_restore: Whether containers outlive the engine's daemon.
        cgroup_version: 1 or 2.
        cpus: CPUs for containers; 0: not known.
        unsupported_limits: Resources that cannot be limited on this host: "memory", "swap" …
        images_in_containerd: Whether images are in the directory of a separate containerd, outside
            `data_root`.
        labels: Its own labels (`labels` in daemon.json).
        uses_systemd: Whether systemd creates its containers' control groups.
    """

    version: str
    os: str
    architecture: str
    data_root: str
    live_restore: bool
    cgroup_version: int
    cpus: int = 0
    unsupported_limits: tuple[str, ...] = ()
    images_in_containerd: bool = False
    labels: StringMap = ()
    uses_systemd: bool = False


@dataclass(frozen=True, slots=True)
class PullResult:
    """The image is on the node.

    Attributes:
        image_digest: Its id.
        was_downloaded: Whether this call pulled it.
        platform: Its platform, "linux/amd64"; empty: it names none.
    """

    image_digest: str
    was_downloaded: bool
    platform: str = ""


@dataclass(frozen=True, slots=True)
class LocalLayers:
    """The layers of a local image.

    Attributes:
        image_id: The engine's id of the image.
        layers: The digests of their uncompressed content, the lowest first.
        reference: The name under which it was asked for, else one from `dray up`; empty: neither.
        content_digest: As in `ImageInfo`; empty: unknown.
    """

    image_id: str
    layers: tuple[str, ...]
    reference: str = ""
    content_digest: str = ""


@dataclass(frozen=True, slots=True)
class PullProgress:
    """Progress of a pull, summed over layers; the totals grow while layers become known.

    Attributes:
        layers_done: Layers that are on the node.
        bytes_done: Bytes pulled.
        bytes_total: Size of the layers whose size is known.
        has_sizes: Whether the size of every layer is known.
    """

    layers_done: int
    layers_total: int
    bytes_done: int
    bytes_total: int
    has_sizes: bool = True


@dataclass(frozen=True, slots=True)
class RegistryCredentials:
    """Credentials for a registry; `repr` shows only the user's name.

    Attributes:
        identity_token: Exchanged for a token of the registry; takes precedence over the password.
        registry_token: A token of the registry; takes precedence over the others.
    """

    username: str
    password: str
    identity_token: str = ""
    registry_token: str = ""

    def __repr__(self) -> str:
        """Return the user's name without the secrets."""
        return f"RegistryCredentials(username={self.username!r}, password=<hidden>)"


def is_plain_anonymous_volume(mount: Mount) -> bool:
    """Return whether a mount is an anonymous volume without further options.

    A later attempt takes these volumes over: see `ContainerRequest.volumes_from`.
    """
    return mount == Mount(MountKind.VOLUME, "", mount.target)


@dataclass(frozen=True, slots=True)
class VolumeRequest:
    """A named volume to create; `name` is its full Docker name."""

    name: str
    driver: str = "local"
    driver_opts: StringMap = ()
    labels: StringMap = ()


@dataclass(frozen=True, slots=True)
class Volume:
    """A named volume of the engine; `created_unix_s` is 0 if not known.

    `options` are those that its driver was given. It `is_local_plugin` if that driver is a plugin
    whose scope is not global.
    """

    name: str
    driver: str = "local"
    labels: StringMap = ()
    created_unix_s: float = 0.0
    options: StringMap = ()
    is_local_plugin: bool = False


class Runtime(Protocol):
    """A container engine on this host.

    Methods may run at the same time; the adapter bounds how many do.

    Every method raises `Unavailable` when the engine cannot be reached and `DeadlineExceeded` when
    it does not respond in time. The engine may have executed the request all the same: inspect
    before repeating it. `EngineFailed` concerns only the object of that call.
    """

    failures: EngineFailures
    make_way: Callable[[str], Awaitable[None]]
    """Called with a volume before its removal, to take stopped containers off it."""
    while_removing: Callable[[str], AbstractAsyncContextManager[None]]
    """Surrounds the requests that remove a volume."""

    async def info(self) -> EngineInfo:
        """Return the engine's description of itself."""
        ...

    async def ping(self) -> None:
        """Check that the engine responds; this is much cheaper than `info`."""
        ...

    async def pull(
        self,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Make an image available on the node, according to its pull policy.

        Equal pulls at the same time are one (single flight). `progress` is first called when the
        pull begins, before the registry has responded.
        """
        ...

    async def pull_as(
        self,
        local_name: str,
        image: ImageOptions,
        *,
        credentials: RegistryCredentials | None = None,
        progress: Callable[[PullProgress], None] | None = None,
    ) -> PullResult | Refused:
        """Like `pull`, but use only the tag `local_name`, and never the node's login.

        An image that the node has under another name is used only if its registry confirms it.
        """
        ...

    async def create(self, request: ContainerRequest) -> CreateResult | Refused:
        """Create a container without starting it.

        A missing image is refused, not pulled; a missing named volume is refused, not created.
        Its log is rotated, also if neither its spec nor the engine's configuration sets a limit.
        """
        ...

    async def start(
        self, container_id: str, *, last_started_unix_s: float = 0.0
    ) -> StartResult | Refused:
        """Start a container, unless it runs or was started since `last_started_unix_s`.

        So a repeated call causes no second run.

        Args:
            last_started_unix_s: Its `started_unix_s` before this start; 0: it has never run.
        """
        ...

    async def stop(self, container_id: str, *, signal: str, grace_s: float) -> None:
        """Send the signal, wait for the grace period, then kill. Returns once it has ended.

        No error if it has ended already, never ran, or does not exist. Any number of stops can wait
        at the same time.

        Args:
            signal: "SIGTERM" …; empty: the container's own stop signal.
            grace_s: Seconds between signal and kill, >= 0.

        Raises:
            InvalidRequest: There is no such signal.
        """
        ...

    async def set_paused(self, container_id: str, *, is_paused: bool) -> None:
        """Freeze a container's processes, or let them continue; no error if that is so already.

        Raises:
            NotFound: It does not run.
        """
        ...

    async def remove(self, container_id: str) -> None:
        """Kill and remove a container; no error if there is none.

        Its anonymous volumes are removed too, unless `label_volume` was called for one of them.
        """
        ...

    async def rename(self, container_id: str, name: str) -> None:
        """Give a container a name that no other one has."""
        ...

    async def wait(
        self, container_id: str, process_ended: Callable[[], None] = lambda: None
    ) -> Container | None:
        """Wait for a container's end and return it; None: it does not exist any more.

        There is no time limit. An engine that becomes unreachable during the wait is waited for.

        Args:
            process_ended: Called at most once, when the main process has ended and the engine has
                not reported it yet; not called if the kernel cannot tell.
        """
        ...

    async def was_stopped(self, exited: Container) -> bool:
        """Return whether `docker stop`, `kill` or `restart` has ended a container's last run.

        A signal counts only if it asks for an end, and was sent since this runtime exists; so do
        not ask about a container that `stop` has ended. An engine forgets all this when it
        restarts. This may wait for 0.5 s, because the engine records a stop after the exit.
        """
        ...

    async def was_oom_killed(self, container_id: str) -> bool:
        """Return whether the kernel has killed a process of an ended container for memory.

        The engine may hear of it a moment after the container's end, when `Container.oom_killed`
        does not say so. This waits for at most 0.3 s.
        """
        ...

    async def inspect(self, container_id: str, *, seen_within_s: float = 0.0) -> Container | None:
        """Return the container with this id or Docker name; None: there is none.

        Args:
            seen_within_s: Accept a cached result up to this age, if no event has come since.
        """
        ...

    async def list_containers(
        self, cluster_id: ClusterId, *, but: Collection[str] = (), task_id: TaskId | None = None
    ) -> tuple[Container, ...]:
        """Return all containers with the cluster's label, running or not, sorted by name.

        Those whose other labels are incomplete have no identity. One that the engine does not
        describe, or not soon, has `damage`.

        Args:
            but: Ids to leave out, which saves a request for each.
            task_id: Only those with this task's label.
        """
        ...

    async def list_container_ids(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return the ids of the cluster's containers, running or not, with a single request."""
        ...

    async def list_running_health(self, cluster_id: ClusterId) -> Mapping[str, Health]:
        """Return the health of all running or paused containers by id, with a single request."""
        ...

    def events(self) -> AbstractAsyncContextManager[AsyncIterator[RuntimeEvent]]:
        """Follow the events of dray's containers from the moment the context is entered.

        When the engine becomes unreachable the iterator reconnects and yields RECONNECTED; it does
        so too when events were dropped because the reader was too slow. It ends when the runtime is
        closed.
        """
        ...

    def logs(
        self, container_id: str, query: LogQuery
    ) -> AbstractAsyncContextManager[AsyncIterator[LogChunk]]:
        """Read a container's log, each stream in the order in which it was written.

        A container that does not exist, or has not run yet, yields nothing, also with `follow`.

        With `follow` the log ends with the container. If the engine becomes unreachable meanwhile,
        `Unavailable` is raised: continue with `since_unix_ns` of the last line.

        Raises:
            FailedPrecondition: The container's log driver does not support reading.
        """
        ...

    async def is_log_rotated(self, container_id: str) -> bool:
        """Return whether rotation may have dropped lines of a container's log; False if unknown."""
        ...

    def attach(self, container_id: str, *, tty: bool) -> AbstractAsyncContextManager[Attachment]:
        """Connect to a container's main process; before its start, no output is missed.

        There is no time limit. The output ends early if the engine restarts.

        Raises:
            NotFound: The container does not exist.
        """
        ...

    def exec(
        self, container_id: str, request: ExecRequest
    ) -> AbstractAsyncContextManager[ExecSession]:
        """Run a command inside a running container.

        A command that cannot be executed ends with exit status 126 or 127, and with the engine's
        message as its output.

        Raises:
            NotFound: The container does not exist or does not run.
        """
        ...

    async def read_usage(self, container_ids: tuple[str, ...]) -> tuple[ContainerUsage, ...]:
        """Return the resource use of running containers; those that have ended are left out."""
        ...

    def read_archive(
        self, container_id: str, path: str, *, follow_link: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Read a path of the container as a tar stream in chunks of at most 64 KiB.

        A symbolic link is read as such; with `follow_link` its target is, under the target's name.
        Links below a directory stay links.

        Raises:
            NotFound: The container or the path does not exist.
        """
        ...

    async def write_archive(
        self, container_id: str, path: str, chunks: AsyncIterator[bytes], *, chown: bool = False
    ) -> None:
        """Unpack a tar stream into a directory of the container; with `chown`, for its `user`.

        Raises:
            NotFound: The container or the directory does not exist.
            InvalidRequest: The stream is not a tar archive. Files before the fault were unpacked.
            FailedPrecondition: A directory would replace a file or the reverse, or the target is
                read-only.
        """
        ...

    async def inspect_image(self, lookup: ImageLookup) -> ImageInfo:
        """Return the id of a local image and its digests in its repository, if it is there."""
        ...

    async def list_image_volumes(self, reference: str) -> tuple[str, ...] | Refused:
        """Return the paths that a local image declares with `VOLUME`."""
        ...

    async def read_image_healthcheck(self, image_id: str) -> Healthcheck | None:
        """Return the `HEALTHCHECK` of a local image; None: it declares none.

        Raises:
            NotFound: The image is not on this node.
        """
        ...

    async def resolve_image(
        self,
        reference: str,
        credentials: RegistryCredentials | None,
        *,
        with_node_login: bool = True,
    ) -> str | Refused:
        """Return the digest that a registry has for a reference; of its index, if it has one."""
        ...

    async def fetch_registry_layers(
        self, image: ImageOptions, login: RegistryCredentials | None, with_node_login: bool = True
    ) -> tuple[str, ...] | Refused:
        """Return the layers that an image has in its registry, without pulling it."""
        ...

    def save_image(self, image_id: str) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Read an image as an archive without tags; raises `NotFound` if it is missing."""
        ...

    async def import_image(self, reference: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an archive of `save_image` under a tag; raises `InvalidRequest` if it is none."""
        ...

    async def list_image_layers(
        self, references: Sequence[str], *, with_others: bool = True
    ) -> tuple[LocalLayers, ...]:
        """Return the layers of those images that are here, then of the engine's newest others."""
        ...

    async def assemble_image(
        self, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
    ) -> None:
        """Load an untrusted archive under a tag and no other name, and verify its layers.

        The archive may omit the layers of `bases`. After a failure the tag is not set.

        Raises:
            InvalidRequest: The archive is malformed, or a layer is corrupt or missing.
            ResourceExhausted: The disk is full.
        """
        ...

    async def tag_image(self, image_id: str, reference: str) -> None:
        """Give a local image another name."""
        ...

    async def load_image(self, reference: str, image_id: str, chunks: AsyncIterator[bytes]) -> None:
        """Load an image from an archive of `docker save`, unless the engine has it (`is_meant`).

        Raises:
            NotFound: The engine does not have it, and the stream is empty.
            InvalidRequest: The archive does not contain the image.
        """
        ...

    async def list_storage(self, *, with_sizes: bool) -> StorageAnswer:
        """Return all images and volumes of the engine.

        With sizes it reads the files of all volumes. Where that takes too long they are unknown.
        """
        ...

    def set_kept_containers(self, kept_ids: frozenset[str], replaced_ids: frozenset[str]) -> None:
        """Replace the stopped containers that `list_storage` does not list as users of volumes."""
        ...

    async def remove_image(self, name: str) -> Refused | None:
        """Remove a name of an image, or an image by its id; refused while a container uses it."""
        ...

    async def remove_build_cache(self, unused_s: int = 0, kept_bytes: int = 0) -> int:
        """Prune the build cache not used for `unused_s` down to a size; return the bytes freed."""
        ...

    def open_volume(self, name: str) -> AbstractAsyncContextManager[str]:
        """Give the id of a container that has a volume at `HELPER_VOLUME_PATH`, for archives.

        The container never runs, and is removed at the end.

        Raises:
            NotFound: There is no such volume.
        """
        ...

    async def ensure_volume(self, request: VolumeRequest) -> Refused | None:
        """Create a volume if it does not exist, or has no data and was made with other options.

        Refused (NAME_TAKEN) if it has another driver, or data and other options; refused
        (retryable) while a container mounts one that is to be recreated.
        """
        ...

    async def label_volume(self, name: str, labels: StringMap) -> None:
        """Add labels to an existing volume, in place of those that were added before."""
        ...

    async def keep_mounted_volumes(self, container_id: str, cluster_id: str = "") -> None:
        """Protect the volumes that outlive a task's container from `docker volume prune`.

        The protection survives restarts of the engine, is no user of the volume, and does not
        prevent `remove_volume`. A container that is no task's needs `cluster_id`.

        Raises:
            FailedPrecondition: The engine refuses, as it does on a full disk.
        """
        ...

    async def keep_unused_volumes(
        self, cluster_id: ClusterId, external: Collection[str] = ()
    ) -> None:
        """Like `keep_mounted_volumes`, for the cluster's and these, if no container has them."""
        ...

    async def release_volumes(self, cluster_id: ClusterId, names: Collection[str]) -> None:
        """End the protection of these volumes, and give them none until the next call.

        Raises:
            FailedPrecondition: The engine refuses.
        """
        ...

    async def list_task_volumes(self, cluster_id: ClusterId) -> frozenset[str]:
        """Return the named volumes that the containers of tasks have, running or not."""
        ...

    async def release_kept_volumes(self, cluster_id: ClusterId) -> None:
        """End the protection of all volumes that were kept for a cluster."""
        ...

    async def find_volume_directory(self, name: str) -> str:
        """Return the directory of this node in which the engine stores a volume's files.

        Empty: it has none, such as a network share or a volume of another driver.

        Raises:
            NotFound: There is no such volume.
        """
        ...

    async def list_mounts(self) -> tuple[ContainerMounts, ...]:
        """Return the mounts of all running or paused containers, dray's or not, sorted by name."""
        ...

    async def find_volume(self, name: str) -> Volume | None:
        """Return a volume with its own and its added labels; None: there is none."""
        ...

    async def remove_engine_volume(self, name: str) -> Refused | None:
        """Like `remove_volume`, but data and snapshots in the node's pool stay."""
        ...

    async def read_setup(self, container_id: str) -> ContainerSetup | None:
        """Return what a container runs and mounts, dray's or not; None: it does not exist."""
        ...

    async def list_changed_paths(self, container_id: str) -> tuple[str, ...]:
        """Return what a container has added or modified outside its mounts; this may be slow."""
        ...

    async def list_compose_containers(self, project: str) -> tuple[str, ...]:
        """Return the ids of a `docker compose` project's containers, running or not."""
        ...

    async def volume_exists(self, name: str) -> bool:
        """Return whether a volume of that name is on this node."""
        ...

    async def list_volumes(self, label: tuple[str, str]) -> tuple[Volume, ...]:
        """Return the volumes with this label and value, sorted by name."""
        ...

    async def remove_volume(self, name: str) -> Refused | None:
        """Remove a volume with its data; refused (retryable) while a container mounts it."""
        ...

    async def close(self) -> None:
        """End all streams and connections; containers keep running. It may be repeated."""
        ...
