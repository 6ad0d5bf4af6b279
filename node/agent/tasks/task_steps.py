"""Executes the commands of a task's state machine: pull, create, start, watch, stop, clean up.

Each step is idempotent and checks the current state first. It is retried after the engine was
unreachable, and by the next daemon if this one is killed in the middle.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from dray.clock import Clock
from dray.cluster.confidential import describe_hook
from dray.data.databases import is_store
from dray.errors import DrayError, Unavailable
from dray.model import (
    MemoryKill,
    Mount,
    PullPolicy,
    RestartCondition,
    ServiceKey,
    SlotKey,
    has_data,
)
from dray.names import ClusterId, TaskId
from dray.node.agent.core.adoption import explain_foreign_container, make_exit_event
from dray.node.agent.core.anonymous_volumes import list_pinned_volumes, substitute_anonymous_volumes
from dray.node.agent.core.compose_names import (
    find_compose_name,
    follows_engine_commands,
    is_referred_to,
)
from dray.node.agent.core.container_request import (
    AttemptSpec,
    build_container_request,
    build_placeholder_values,
    expand_placeholders,
    format_container_name,
    is_set_member,
    list_file_requests,
    list_namespace_providers,
    resolve_non_cluster_network,
)
from dray.node.agent.core.reuse import (
    REMOVED_REASON,
    START_REFUSALS_MAX,
    blames_container,
    describe_damage,
    describe_replacement,
    find_replacement_cause,
    may_have_lost_pid_namespace,
)
from dray.node.agent.core.stop_gate import RestartRules, Stop, StopCause, decide_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import (
    ClockReading,
    ContainerCreated,
    ContainerDiscarded,
    ContainerExited,
    ContainerGone,
    ContainerStarted,
    ContainerStopped,
    HookFailed,
    ImageReady,
    StepFailed,
    StepRejected,
    TaskEvent,
)
from dray.node.agent.core.task_transitions import predict_restart_delay_s
from dray.node.agent.tasks.anonymous_volumes import AnonymousVolumeManager
from dray.node.agent.tasks.attach_gate import AttachGate
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.agent.tasks.damaged_containers import DamagedContainers
from dray.node.agent.tasks.docker_sockets import API_NOT_SERVED_WARNING, DockerSockets
from dray.node.agent.tasks.draining import ConnectionDrainer
from dray.node.agent.tasks.images import (
    PeerImageFetcher,
    PlatformChecker,
    TaskImageProvider,
)
from dray.node.agent.tasks.known_secrets import KnownSecrets
from dray.node.agent.tasks.lifecycle import run_hook, stop_container
from dray.node.agent.tasks.replaced_containers import ReplacedContainers
from dray.node.agent.tasks.write_leases import LEASE_POLL_INTERVAL_S, NullFence, WriteLeaseGate
from dray.node.interfaces import AttachRefused, NodeNetwork, TaskNetworkAttachment
from dray.node.resources.memory_kills import MemoryKills
from dray.node.runtime.core.exits import KILLED_EXIT_CODE, format_log_tail
from dray.node.runtime.core.volumes import (
    VolumePlan,
    build_volume_request,
    plan_missing_volume,
    plan_volumes,
)
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import (
    Container,
    ContainerIdentity,
    ContainerRequest,
    ContainerState,
    CreateResult,
    LogQuery,
    PullProgress,
    RefusalKind,
    Refused,
    Runtime,
    StartResult,
    VolumeRequest,
)
from dray.node.volumes.inventory.core import ACCEPT_UNKNOWN_LABEL
from dray.node.volumes.inventory.inspector import DataInspector
from dray.node.volumes.journals.keeper import JournalKeeper
from dray.node.volumes.keeping import VolumeKeeping
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirrors import Mirrors
from dray.templates.swarm import expand_file_content
from dray.utils.polling import poll
from dray.utils.secret_text import hide_arguments, hide_known_text, hide_known_values

LOG_TAIL_LINES: Final = 60  # an error and its stack
LOG_TAIL_BYTES_MAX: Final = 16_384
LOG_TAIL_TIMEOUT_S: Final = 2.0  # of a container that is not restarted
LOG_TAIL_QUICK_TIMEOUT_S: Final = 0.5  # of one that is; reading usually takes about 10 ms
LOG_TAIL_MARGIN_S: Final = 0.001  # far less than the next start takes
REMOVAL_WAIT_S: Final = 1.0  # of a restart, for an outdated container: archiving may take longer
NO_LEASE_REASON: Final = "waits for the leader, which is unreachable: a singleton needs a lease"
RIVAL_POLL_INTERVAL_S: Final = 2.0  # while another container uses a task's files
RENAME_TIMEOUT_S: Final = 5.0  # another container may keep the name, which the node reports
RENAME_POLL_INTERVAL_S: Final = 0.05
PLATFORM_CRASH_WINDOW_S: Final = 5.0  # a program for another processor fails at once, if it does

VolumePreparer = Callable[
    [Sequence[VolumeRequest], Collection[VolumeRequest], Collection[str]], Awaitable[None]
]
"""`ReplicaStore.prepare_for_task`."""


@dataclass(frozen=True, slots=True)
class _PreparedContainer:
    """The container that an attempt needs, once its volumes, files and addresses exist.

    Attributes:
        work: The attempt, with its placeholders expanded.
        owner_ids: The containers whose namespaces it shares.
        warning: A remark for users; empty: none.
    """

    work: AttemptSpec
    request: ContainerRequest
    attachment: TaskNetworkAttachment
    owner_ids: Collection[str]
    warning: str


@dataclass(frozen=True, slots=True)
class CopySource:
    """What is needed to create a copy of a task's container, which belongs to no task.

    Attributes:
        work: The task's attempt, with its placeholders expanded.
        mounts: Its mounts, with the full names of volumes.
        files: (path on the node, path in the container) of the copy's own configs and secrets.
        image_id: Its image, which is on the node.
        api_paths: Where the node's Docker Engine and dray serve their APIs.
    """

    work: AttemptSpec
    mounts: tuple[Mount, ...]
    files: tuple[tuple[str, str], ...]
    image_id: str
    api_paths: tuple[Path, ...]


def _forbid_pull(work: AttemptSpec) -> AttemptSpec:
    """Return an attempt that uses only a local image; a pull could move the task's tag."""
    template = work.spec_entry.template
    image = replace(template.container.image, pull_policy=PullPolicy.NEVER)
    template = replace(template, container=replace(template.container, image=image))
    return replace(work, spec_entry=replace(work.spec_entry, template=template))


class StepContext(Protocol):
    """The services of this node: their containers, and their published endpoints."""

    volume_keeping: VolumeKeeping
    damaged: DamagedContainers
    replaced: ReplacedContainers
    drain_deadline_s: float  # monotonic; a host's shutdown ends all waits for clients then

    def list_running_container_ids(self, service: ServiceKey) -> list[str]:
        """Return the container ids of a service's running tasks on this node."""
        ...

    def get_attempt_spec(self, state: TaskState) -> AttemptSpec:
        """Return the spec of a task's newest attempt."""
        ...

    def list_slot_tasks(self, slot: SlotKey) -> Sequence[TaskState]:
        """Return the tasks of a slot that are on this node."""
        ...

    async def authorize_container_start(self, work: AttemptSpec) -> bool:
        """Return whether a container may start now; a singleton needs a lease."""
        ...

    def has_stopping_clients(self, work: AttemptSpec) -> bool:
        """Return whether the last task of one of a server's clients is stopping on this node."""
        ...

    async def hold_for_successor(self, state: TaskState) -> bool:
        """Make a stopping task's new connections wait, if a successor follows; return whether."""
        ...

    def has_lease_expired(self, task_id: TaskId) -> bool:
        """Return whether a singleton was killed because its lease expired."""
        ...

    async def wait_for_endpoint_withdrawal(self, state: TaskState) -> bool:
        """Wait until clients stop using withdrawn endpoints; return whether others remain."""
        ...

    def on_process_exited(self, container_id: str, *, may_return: bool) -> None:
        """Publish a container's end at once; the engine reports it later."""
        ...

    def run_in_background(
        self, step: Coroutine[None, None, TaskEvent | None]
    ) -> asyncio.Task[TaskEvent | None]:
        """Run a step in the background."""
        ...


class TaskStepExecutor:
    """The steps of all tasks of a node."""

    def __init__(
        self,
        runtime: Runtime,
        network: NodeNetwork,
        contents: ContentFileStore,
        services: StepContext,
        clock: Clock,
        on_volume_created: Callable[[], None],
        wait_for_log_readers: Callable[[str], Awaitable[None]],
        platforms: PlatformChecker,
        docker_sockets: DockerSockets | None = None,
        archive_log: Callable[[Container, tuple[str, ...]], Awaitable[None]] | None = None,
        peer_image: PeerImageFetcher | None = None,
        write_leases: WriteLeaseGate | None = None,
        prepare_volumes: VolumePreparer | None = None,
        on_volumes_used: Callable[[list[str]], None] = lambda _: None,
        memory_kills: MemoryKills | None = None,
        directories: LocalDirectories | None = None,
        journals: JournalKeeper | None = None,
        mirrors: Mirrors | None = None,
    ) -> None:
        """Make the steps.

        Args:
            contents: Writes their configs and secrets.
            services: The node's other services.
            wait_for_log_readers: Waits until nobody reads the logs of a container any more.
            platforms: Checks images against the node's processor.
            docker_sockets: What containers get that mount Docker's socket; None: the engine's own.
            archive_log: Called with each container and its task's secrets before it is removed.
            peer_image: Fetches an image from another node; None: none is copied.
            write_leases: Those of replicated volumes; None: no volume is fenced.
            prepare_volumes: Creates replicated volumes; None: all are plain.
            on_volumes_used: Called with the named volumes of each new container.
            directories: Fills local directories; None: their mounts are left as they are.
            journals: Recovers those of mounted database files; None: they stay in the containers.
        """
        self.journals = journals
        self._directories, self._mirrors = directories, mirrors
        self.attach_gate = AttachGate(clock)
        self._data_inspector = DataInspector(runtime, clock)
        self._on_volumes_used = on_volumes_used
        self._prepare_volumes = prepare_volumes
        self._write_leases = write_leases or WriteLeaseGate(NullFence())
        self._images = TaskImageProvider(runtime, contents, peer_image)
        self._anonymous_volumes = AnonymousVolumeManager(
            runtime, self._images, services.list_slot_tasks, on_volume_created
        )
        self._archive_log = archive_log
        self._on_volume_created = on_volume_created
        self._wait_for_log_readers = wait_for_log_readers
        self._platform_checker = platforms
        self._docker_sockets = docker_sockets
        self._runtime = runtime
        self._network = network
        self._contents = contents
        self.secrets = KnownSecrets(contents)
        self._context = services
        self._clock = clock
        self._memory_kills = memory_kills or MemoryKills(clock)
        self._damaged = services.damaged
        self._drainer = ConnectionDrainer(network, clock, lambda: services.drain_deadline_s)
        self._start_refusals: dict[TaskId, tuple[str, ...]] = {}  # in a row, of one container
        self._doomed_ids: set[str] = set()
        self._removals: dict[ContainerIdentity | None, asyncio.Task[TaskEvent | None]] = {}

    async def pull(
        self, work: AttemptSpec, state: TaskState, progress: Callable[[PullProgress], None]
    ) -> TaskEvent:
        """Bring the image to the node, unless the task has a container to start again."""
        if (container := await self._find_reusable(work, state)) is not None:
            return ImageReady(container.image_digest)
        image = work.spec_entry.template.container.image
        if not image.reference:  # an adopted container whose service no assignment has described
            return StepRejected(
                Refused(
                    RefusalKind.OTHER,
                    "the configuration of its service has not arrived yet",
                    retryable=True,
                )
            )
        pulled = await self._images.ensure_image(work, progress)
        if isinstance(pulled, Refused):
            return StepRejected(pulled)
        refused = await self._platform_checker.check_image_platform(image, pulled)
        return ImageReady(pulled.image_digest) if refused is None else StepRejected(refused)

    # ---- create ----------------------------------------------------------------------------------

    async def create(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        """Create volumes, files and addresses, and the container unless the task has one."""
        if state.container_id:
            return await self._reuse_container(work, state)
        await self._remove_outdated_container(replace(work, attempt=work.attempt - 2))
        previous = await self._find_previous_container(work)
        prepared = await self._prepare_container(work, previous)
        if isinstance(prepared, Refused):
            return StepRejected(prepared)
        created = await self._images.create_container(prepared.work, prepared.request)
        if isinstance(created, Refused) and created.kind is RefusalKind.NAME_TAKEN:
            existing = await self.find_container(work)
            if self._damaged.find_cause(prepared.request.name):
                return ContainerDiscarded()  # the next number is free
            created = CreateResult(existing.container_id) if existing is not None else created
        if isinstance(created, Refused):
            return StepRejected(created)
        return await self._finish_creation(prepared, created)

    async def _inspect(self, work: AttemptSpec, reference: str) -> Container | None:
        """Return a task's container by id or name, with `damage` if the engine only lists it.

        An abandoned container counts as missing. A timeout is raised: it reveals no state.
        """
        if not reference or self._damaged.find_cause(reference):
            return None
        with contextlib.suppress(EngineFailed):  # the list has its state
            if (container := await self._runtime.inspect(reference)) is not None:
                return container
        listed = await self._list_containers(work.cluster_id, work.task.task_id)
        return next((item for item in listed if is_referred_to(item, reference, work)), None)

    async def _list_containers(self, cluster_id: ClusterId, task_id: TaskId) -> Sequence[Container]:
        abandoned_ids = self._damaged.abandoned_ids
        return await self._runtime.list_containers(cluster_id, but=abandoned_ids, task_id=task_id)

    async def _find_intact(self, work: AttemptSpec, reference: str) -> Container | None:
        """Return a task's container; abandon a damaged one, or raise while that may run."""
        container = await self._inspect(work, reference)
        if container is None or not container.damage:
            return container
        if container.identity is not None:
            await self._damaged.abandon(container, container.damage)
        return None

    async def _find_reusable(self, work: AttemptSpec, state: TaskState) -> Container | None:
        container = await self._find_intact(work, state.container_id)
        if container is None or state.container_id in self._context.replaced.container_ids:
            return None
        refusals = self._start_refusals.get(state.task_id, ())
        if len(refusals) >= START_REFUSALS_MAX and not container.is_alive:
            if container.started_unix_s:  # otherwise it has no files, and is simply replaced
                await self._damaged.abandon(container, f"it does not start: {refusals[-1]}")
            return None
        # One that has not exited is this attempt's own, which an earlier daemon has created.
        has_exited = container.state is ContainerState.EXITED
        return container if work.spec_entry.keeps_container or not has_exited else None

    async def _find_previous_container(self, work: AttemptSpec) -> Container | None:
        previous = replace(work, attempt=work.attempt - 1)
        return await self.find_container(previous) if previous.attempt else None

    async def _reuse_container(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        """Prepare the last attempt's container for another run; a reboot has erased its secrets."""
        if (container := await self._find_reusable(work, state)) is None:
            has_refusals = bool(self._start_refusals.pop(state.task_id, ()))
            if damage := self._damaged.find_cause(state.container_id):
                return ContainerDiscarded(describe_damage(damage))
            is_lost = work.spec_entry.keeps_container and not has_refusals
            return ContainerDiscarded(describe_replacement(REMOVED_REASON) if is_lost else "")
        prepared = await self._prepare_container(work, container)
        if isinstance(prepared, Refused):
            return StepRejected(prepared)
        if cause := find_replacement_cause(container, prepared.request, prepared.owner_ids):
            return ContainerDiscarded(describe_replacement(cause))
        await self._write_leases.forget_stop(work, container.container_id)
        event = await self._finish_creation(prepared, CreateResult(container.container_id))
        return replace(event, last_started_unix_s=container.started_unix_s)

    async def _prepare_container(
        self, work: AttemptSpec, previous: Container | None
    ) -> _PreparedContainer | Refused:
        """Create all that a container needs; `previous` is the one that the task had last."""
        previous_id = previous.container_id if previous is not None else ""
        values = build_placeholder_values(work, await self._platform_checker.get_node_platform())
        filled = expand_placeholders(work, values)
        if isinstance(filled, Refused):
            return filled
        work = filled
        volumes = await self._ensure_volumes(work, is_restart=bool(previous_id))
        if isinstance(volumes, Refused):
            return volumes
        requests = list_file_requests(work)
        if isinstance(requests, Refused):
            return requests
        files = await self._contents.write_task_files(
            work.task.task_id,
            work.task.slot.project,
            requests,
            partial(expand_file_content, values, work.spec_entry.template.container),
        )
        if isinstance(files, Refused):
            return files
        await self.secrets.remember(work.task.task_id, work.spec_entry.template.container)
        anonymous = await self._anonymous_volumes.ensure_volumes(
            work, previous_id, (path for _, path in files)
        )
        if isinstance(anonymous, Refused):
            return anonymous
        shared = self._find_namespace_providers(work, previous.joined_ids if previous else ())
        if isinstance(shared, Refused):
            return shared
        mounts = await self._replace_docker_socket(work, volumes.mounts)
        if mounts is None and work.spec_entry.confinement is not None:
            text = "this node does not serve the cluster's Docker API, which a tenant's task needs"
            return Refused(RefusalKind.MOUNT_MISSING, text, retryable=True)
        attached = await self._attach_network(work, shared)
        if isinstance(attached, AttachRefused):
            return Refused(RefusalKind.ADDRESS_TAKEN, attached.message, attached.retryable)
        request = build_container_request(
            work,
            attached.network,
            mounts=substitute_anonymous_volumes(
                volumes.mounts if mounts is None else mounts, anonymous.names_by_path
            ),
            files=files,
            shared=shared,
            # Docker loses track of a volume's user if it is both inherited and mounted by name.
            previous_id="" if anonymous.names_by_path else previous_id,
        )
        warning = API_NOT_SERVED_WARNING if mounts is None else anonymous.warning
        return _PreparedContainer(work, request, attached, shared.values(), warning)

    async def _finish_creation(
        self, prepared: _PreparedContainer, created: CreateResult
    ) -> ContainerCreated:
        """Do what needs the container to exist."""
        work, attached, warning = prepared.work, prepared.attachment, ""
        if self._directories is not None:
            warning = await self._directories.prepare_container(
                created.container_id, work.spec_entry.template.container, work.project_parts
            )
        if created.dropped_settings and not warning:
            warning = f"this node does not support {', '.join(created.dropped_settings)}"
        warning = warning or prepared.warning
        return ContainerCreated(created.container_id, attached.address, attached.address6, warning)

    def _find_namespace_providers(
        self, work: AttemptSpec, preferred_ids: Collection[str]
    ) -> dict[ServiceKey, str] | Refused:
        """Return the ids of the containers whose namespaces an attempt shares, by service."""
        shared = {}
        for service in list_namespace_providers(work):
            running = self._context.list_running_container_ids(service)
            if not running:
                text = f"no container of {service.service} runs on this node"
                return Refused(RefusalKind.NETWORK_MISSING, text, retryable=True)
            shared[service] = next((key for key in running if key in preferred_ids), running[0])
        return shared

    async def _replace_docker_socket(
        self, work: AttemptSpec, mounts: tuple[Mount, ...]
    ) -> tuple[Mount, ...] | None:
        """Return mounts with the cluster's Docker API for Docker's socket; None: it is not here."""
        sockets, spec = self._docker_sockets, work.spec_entry.template.container
        return (
            mounts
            if sockets is None
            else await asyncio.to_thread(sockets.rewrite_mounts, spec, mounts)
        )

    async def _ensure_volumes(self, work: AttemptSpec, *, is_restart: bool) -> VolumePlan | Refused:
        """Create the volumes of a task; those that its last container had stay as they are."""
        plan = plan_volumes(
            work.spec_entry.template.container.mounts,
            work.project_parts,
            work.cluster_id,
            list_pinned_volumes(work).values(),
        )
        if isinstance(plan, Refused):
            return plan
        parts = work.project_parts
        names = [*plan.required_names, *(request.name for request in plan.to_create)]
        keeping = self._context.volume_keeping
        if refused := await keeping.check_use(parts, plan, work.cluster_id, is_restart=is_restart):
            return refused
        replicated = [
            build_volume_request(spec, parts.project, work.cluster_id)
            for spec in parts.volumes
            if spec.copies > 1
        ]
        if self._prepare_volumes is not None:
            try:
                await self._prepare_volumes(plan.to_create, replicated, plan.required_names)
            except DrayError as error:
                if error.retryable:
                    raise
                return Refused(RefusalKind.OTHER, str(error), retryable=True)
        for name in plan.required_names:
            if not await self._runtime.volume_exists(name):
                missing = plan_missing_volume(name, parts, work.node_name)
                if isinstance(missing, Refused):
                    return missing
                plan = replace(plan, to_create=(*plan.to_create, missing))
        for request in plan.to_create:
            if is_restart and await self._runtime.volume_exists(request.name):
                continue
            refused = await self._runtime.ensure_volume(request)
            if refused is not None:
                return refused
        if plan.to_create:
            self._on_volume_created()
        if names:
            self._on_volumes_used(names)
        return await self._prepare_directories(work, plan)

    async def _prepare_directories(
        self, work: AttemptSpec, plan: VolumePlan
    ) -> VolumePlan | Refused:
        if self._mirrors is not None:
            bound = await self._mirrors.prepare_mounts(plan.mounts, work.task.task_id)
            plan = replace(plan, mounts=bound)
        if self._directories is None:
            return plan
        confinement = work.spec_entry.confinement
        mounts = await self._directories.prepare_mounts(
            plan.mounts,
            work.project_parts,
            is_tenant=bool(confinement and confinement.is_by_tenant),
        )
        return mounts if isinstance(mounts, Refused) else replace(plan, mounts=mounts)

    async def _attach_network(
        self, work: AttemptSpec, shared: dict[ServiceKey, str]
    ) -> TaskNetworkAttachment | AttachRefused:
        network = resolve_non_cluster_network(work, shared)
        if network is not None:
            return TaskNetworkAttachment(network)
        if is_set_member(work):
            for other in self._context.list_slot_tasks(work.task.slot):
                if other.is_finished:  # its cleanup, which frees the address too, may come later
                    await self._network.release_addresses(other.task_id)
        return await self._network.attach(
            work.task, work.spec_entry.template, work.project_parts, work.spec_entry.ports
        )

    async def find_container(self, work: AttemptSpec) -> Container | None:
        """Return the attempt's container, found by name and labels; None: there is none."""
        container = await self._find_intact(work, format_container_name(work))
        return container if container is not None and container.identity == work.identity else None

    # ---- copies of a task's container ------------------------------------------------------------

    async def prepare_copy(self, work: AttemptSpec, copy_id: TaskId) -> CopySource | Refused:
        """Resolve a task's spec for a copy of its container, without changing anything of the task.

        Configs and secrets are written under `copy_id`, so they outlive the task. They stay until
        `remove_copy_files`, or until the next daemon prunes the files of unknown tasks.
        """
        values = build_placeholder_values(work, await self._platform_checker.get_node_platform())
        filled = expand_placeholders(work, values)
        if isinstance(filled, Refused):
            return filled
        spec = filled.spec_entry.template.container
        image = await self._images.ensure_image(_forbid_pull(filled), lambda _: None)
        if isinstance(image, Refused):
            return image
        volumes = plan_volumes(spec.mounts, filled.project_parts, filled.cluster_id)
        if not isinstance(volumes, Refused):  # the caller decides what the copy gets of volumes
            without_volumes = replace(filled.project_parts, volumes=())
            volumes = await self._prepare_directories(
                replace(filled, project_parts=without_volumes), volumes
            )
        if isinstance(volumes, Refused):
            return volumes
        requests = list_file_requests(filled)
        if isinstance(requests, Refused):
            return requests
        files = await self._contents.write_task_files(
            copy_id, work.task.slot.project, requests, partial(expand_file_content, values, spec)
        )
        if isinstance(files, Refused):
            return files
        await self.secrets.remember(copy_id, spec)
        sockets = self._docker_sockets
        api_paths = (sockets.engine_socket, sockets.api_socket_directory) if sockets else ()
        return CopySource(filled, volumes.mounts, files, image.image_digest, api_paths)

    async def create_copy(
        self, source: CopySource, request: ContainerRequest
    ) -> CreateResult | Refused:
        """Create a container from the image that a task may use."""
        return await self._images.create_container(source.work, request)

    async def remove_copy_files(self, copy_id: TaskId) -> None:
        """Remove the configs and secrets that `prepare_copy` wrote."""
        self.secrets.forget(copy_id)
        await self._contents.remove_task_files(copy_id)

    # ---- start -----------------------------------------------------------------------------------

    async def start(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        """Start the container and run its post_start hooks; an unwanted one only gets its name."""
        if not state.is_wanted:
            await self._wait_for_compose_name(work, state.container_id)
            return ContainerStopped()
        if work.spec_entry.is_attached and (
            obstacle := await self.attach_gate.wait_for_client(state.task_id)
        ):
            return obstacle
        if not state.earlier_start_unix_s:
            await self._remove_previous_container(work)
        entry = work.spec_entry
        if not has_data(entry.template.container):
            return await self._start_with_leases(work, state)
        journals = None if state.is_started_by_user else self.journals  # its files are in use
        warning = await journals.prepare_start(state.container_id) if journals else ""
        async with self._data_inspector.guard_start(
            state.container_id,
            is_job=entry.is_job,
            is_tenant=entry.confinement is not None,
            accepts_unknown=ACCEPT_UNKNOWN_LABEL in entry.template.container.labels,
        ) as rival:
            if rival:
                return StepFailed(f"waits: {rival}", RIVAL_POLL_INTERVAL_S)
            event = await self._start_with_leases(work, state)
        return replace(event, warning=warning) if isinstance(event, ContainerStarted) else event

    async def _wait_for_compose_name(self, work: AttemptSpec, container_id: str) -> None:
        """Wait briefly until a container is renamed, because a script starts it by that name."""
        if name := find_compose_name(work.task.slot, work.spec_entry):
            async for _ in poll(self._clock, RENAME_POLL_INTERVAL_S, RENAME_TIMEOUT_S):
                container = await self._inspect(work, container_id)
                if container is None or container.name == name:
                    return

    async def _start_with_leases(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        if not await self._context.authorize_container_start(work):
            return StepRejected(Refused(RefusalKind.OTHER, NO_LEASE_REASON, retryable=True))
        if reason := await self._write_leases.describe_wait(work):
            return StepFailed(reason, LEASE_POLL_INTERVAL_S)
        event = await self._start_container(work, state)
        has_failed = isinstance(event, StepRejected | HookFailed)
        if has_failed and await self._write_leases.has_stopped(work, state.container_id):
            await self._stop_container(work, state.container_id, decide_stop(StopCause.FENCED))
            return ContainerExited(None, is_fenced=True)
        return event

    async def _start_container(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        hidden = self.secrets.get_values(state.task_id)
        result: StartResult | Refused = StartResult(state.container_id)
        if not state.is_started_by_user:
            result = await self._runtime.start(
                state.container_id, last_started_unix_s=state.earlier_start_unix_s
            )
        if isinstance(result, Refused) and self._context.has_lease_expired(work.task.task_id):
            # The lease ended while the container started.
            result = Refused(RefusalKind.OTHER, NO_LEASE_REASON, retryable=True)
        if isinstance(result, Refused):
            remark = self._platform_checker.describe_platform_mismatch(state.image_digest)
            if remark and result.kind is RefusalKind.COMMAND_NOT_EXECUTABLE:
                result = replace(result, message=f"{remark}: {result.message}")
            spec = work.spec_entry.template.container
            words = (*(spec.entrypoint or ()), *(spec.command or ()))
            message = hide_known_text(hide_arguments(result.message, words), hidden)
            earlier = self._start_refusals.pop(state.task_id, ())
            if blames_container(result, has_run=bool(state.earlier_start_unix_s)):
                self._start_refusals[state.task_id] = (*earlier[-1:], message)
            return StepRejected(replace(result, message=message))
        assert isinstance(result, StartResult)
        self._start_refusals.pop(state.task_id, None)
        await self._connect_ipv6(work, state)
        for hook in work.spec_entry.template.container.post_start:
            failure = await run_hook(self._runtime, state.container_id, hook, hidden)
            if failure:
                return HookFailed(f"post_start `{describe_hook(hook)}` {failure}")
        container = await self._inspect(work, state.container_id)
        if container is None:
            return ContainerGone()
        started_unix_s = container.started_unix_s or self._clock.unix_s()
        check_failure = self.secrets.hide_in_check(container).check_failure
        return ContainerStarted(started_unix_s, container.health, check_failure)

    async def _connect_ipv6(self, work: AttemptSpec, state: TaskState) -> None:
        # A state that was rebuilt from its container lacks `address6`.
        if state.address6 or any(network.enable_ipv6 for network in work.project_parts.networks):
            with contextlib.suppress(DrayError):  # `wait_for_exit` repeats it
                container = await self._runtime.inspect(state.container_id)
                if container is not None and container.pid:
                    await self._network.connect_ipv6(state.task_id, container.pid)

    # ---- watch -----------------------------------------------------------------------------------

    async def wait_for_exit(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        """Wait for the container's end.

        If another attempt follows, it does not wait for the reason: see `add_exit_cause`.
        """
        await self._connect_ipv6(work, state)  # also if the daemon died while it started
        container_id = state.container_id
        with contextlib.suppress(DrayError):  # repeated before the container is removed
            await self._anonymous_volumes.record_volume_use(work, container_id)
        await self._stop_abandoned_terminal(work, state)
        await self._track_journals(work, container_id)
        rules = RestartRules(work.spec_entry.template.restart, is_job=work.spec_entry.is_job)
        may_return = not rules.is_job and rules.restart.condition is not RestartCondition.NONE
        process_ended = partial(
            self._context.on_process_exited, container_id, may_return=may_return
        )
        container = await self._runtime.wait(container_id, process_ended)
        if container is None:
            return ContainerGone()
        if self.journals:
            await self.journals.try_to_recover(container_id)
        has_lapsed = self._context.has_lease_expired(work.task.task_id)
        is_fenced = await self._write_leases.has_stopped(work, container_id)
        ended = replace(
            make_exit_event(container),
            has_lease_expired=has_lapsed,
            is_fenced=is_fenced,
            is_namespace_lost=may_have_lost_pid_namespace(work, container),
        )
        if not is_fenced and await self.was_stopped_by_user(state, container):
            return ContainerExited(container.exit_code, is_stopped_by_user=True)
        ended = self.attach_gate.correct_exit(state.task_id, ended)
        if (
            ended.exit_code
            and container.finished_unix_s - container.started_unix_s < PLATFORM_CRASH_WINDOW_S
        ):
            ended = replace(
                ended, detail=self._platform_checker.describe_platform_mismatch(state.image_digest)
            )
        now = self._now()
        if not ended.exit_code or predict_restart_delay_s(state, ended, rules, now) is not None:
            return ended
        self._context.on_process_exited(container_id, may_return=False)  # before the log is read
        ended = await self.add_exit_cause(state, ended, LOG_TAIL_TIMEOUT_S)
        return replace(ended, report_delay_s=self._clock.monotonic_s() - now.monotonic_s)

    async def was_stopped_by_user(self, state: TaskState, exited: Container) -> bool:
        """Return whether a user has ended a container with Docker, so that it stays stopped."""
        if exited.is_ended_by_engine:  # a new engine records a stop of those that it finds running
            return False
        if follows_engine_commands(self._context.get_attempt_spec(state)):
            with contextlib.suppress(DrayError):  # without a response, its restart policy applies
                return await self._runtime.was_stopped(exited)
        return False

    async def is_running(self, work: AttemptSpec, state: TaskState) -> bool:
        """Return whether the container of an ended task runs, because a user has started it."""
        container = await self._inspect(work, state.container_id)
        return container is not None and container.is_alive

    async def _track_journals(self, work: AttemptSpec, container_id: str) -> None:
        if self.journals and has_data(work.spec_entry.template.container):
            with contextlib.suppress(DrayError):  # it runs in any case; `stop` repeats this
                await self.journals.track(container_id)

    async def _recover_journals(self, container_id: str) -> None:
        """Complete a container's database files, before they are moved or it is removed."""
        if not self.journals:
            return
        try:
            await self.journals.recover(container_id)
        except Unavailable:  # as after a reboot, if only the engine can read the journal
            async with self.open_files(container_id):
                await self.journals.recover(container_id)

    @contextlib.asynccontextmanager
    async def open_files(self, container_id: str) -> AsyncIterator[list[str]]:
        """Let the engine read a container's files; give the secrets that are empty meanwhile."""
        try:
            container = await self._runtime.inspect(container_id)
        except EngineFailed as error:
            error.hint = "the container is damaged; `dray volume cp` still reads its volumes"
            raise
        sources = container.mount_sources if container and not container.is_alive else ()
        async with self._contents.fill_erased_secrets(sources) as erased:
            yield erased

    async def _stop_abandoned_terminal(self, work: AttemptSpec, state: TaskState) -> None:
        """Stop a run whose terminal was attached through an earlier daemon: it gets no EOF."""
        entry, gate = work.spec_entry, self.attach_gate
        has_terminal = entry.template.container.tty and entry.template.container.stdin_open
        if entry.is_attached and has_terminal and not gate.has_client(state.task_id):
            await self._stop_container(work, state.container_id, decide_stop(StopCause.DETACHED))
            gate.claim(state.task_id).is_lost = True

    def _now(self) -> ClockReading:
        return ClockReading(self._clock.monotonic_s(), self._clock.unix_s())

    async def add_exit_cause(
        self, state: TaskState, ended: ContainerExited, timeout_s: float = LOG_TAIL_QUICK_TIMEOUT_S
    ) -> ContainerExited:
        """Add the cause to an exit event, from the engine and the container's log tail.

        Args:
            ended: What is known of its end.
            timeout_s: Limit for reading its output.
        """
        task_id, container_id = state.task_id, state.container_id
        if ended.exit_code and not ended.detail:  # first, since the container may print again soon
            ended = replace(ended, detail=await self._read_log_tail(state, timeout_s))
        if ended.exit_code == KILLED_EXIT_CODE and not ended.oom_killed:
            with contextlib.suppress(DrayError):  # the exit is reported without this detail
                ended = replace(ended, oom_killed=await self._runtime.was_oom_killed(container_id))
        if ended.exit_code == KILLED_EXIT_CODE or ended.oom_killed:
            # Docker's flag also stays set after a kill that the container survived long ago.
            is_killed = ended.oom_killed and ended.exit_code == KILLED_EXIT_CODE
            presumed = MemoryKill(task_id, 0, ended.is_over_limit) if is_killed else None
            if kill := await self._memory_kills.explain_exit(task_id, container_id, presumed):
                ended = replace(ended, oom_killed=True, is_over_limit=kill.is_over_limit)
        return ended

    async def _read_log_tail(self, state: TaskState, timeout_s: float) -> str:
        """Return the end of an attempt's output; empty when it cannot be read in time."""
        output = b""
        query = LogQuery(
            since_unix_ns=int(state.log_starts_unix_s[1] * 1e9) or None,
            until_unix_ns=int((self._clock.unix_s() + LOG_TAIL_MARGIN_S) * 1e9),
            tail_lines=LOG_TAIL_LINES,
        )
        with contextlib.suppress(DrayError, TimeoutError):  # the log tail is optional
            async with asyncio.timeout(timeout_s):
                async with self._runtime.logs(state.container_id, query) as chunks:
                    async for chunk in chunks:
                        output = (output + chunk.data + b"\n")[-LOG_TAIL_BYTES_MAX:]
        return format_log_tail(hide_known_values(output, self.secrets.get_values(state.task_id)))

    # ---- stop ------------------------------------------------------------------------------------

    async def stop(self, work: AttemptSpec, state: TaskState, decision: Stop) -> TaskEvent:
        """Withdraw the endpoint, drain connections, run pre_stop hooks, then stop the container."""
        container = await self._inspect(work, state.container_id or format_container_name(work))
        if not state.container_id and (container is None or container.identity != work.identity):
            return ContainerStopped()
        container_id = container.container_id if container else state.container_id
        if container is None or not container.is_alive:
            await self._recover_journals(container_id)
            return ContainerStopped()
        await self._track_journals(work, container_id)
        # A blocked BLPOP looks like a running request. Waiting for it would prolong the pause.
        spec = work.spec_entry.template.container
        are_clients_down = is_store(spec) and self._context.has_stopping_clients(work)
        has_others = False
        if state.started_unix_s:
            has_others = await self._context.wait_for_endpoint_withdrawal(state)
        if state.address and container.pid and decision.cause.is_graceful:
            with contextlib.suppress(DrayError):  # without a count there is nothing to wait for
                if has_others or not are_clients_down:
                    await self._drainer.drain(work, container.pid, has_others=has_others)
            if not has_others and await self._context.hold_for_successor(state):
                with contextlib.suppress(DrayError):  # it has exited, so no request runs
                    await self._drainer.finish_last_requests(container.pid)
        hook_failure = await self._stop_container(work, container_id, decision)
        await self._anonymous_volumes.record_volume_use(work, container_id)
        await self._recover_journals(container_id)
        return ContainerStopped(hook_failure)

    async def _stop_container(self, work: AttemptSpec, container_id: str, decision: Stop) -> str:
        spec = work.spec_entry.template.container
        hidden = self.secrets.get_values(work.task.task_id)
        return await stop_container(
            self._runtime, self._clock, container_id, spec, decision, hidden
        )

    # ---- clean up --------------------------------------------------------------------------------

    async def _remove_outdated_container(self, outdated: AttemptSpec) -> None:
        """Remove a container whose successor never got to start, waiting only briefly."""
        if outdated.attempt >= 1 and (container := await self.find_container(outdated)) is not None:
            await asyncio.wait({self.start_removal(container)}, timeout=REMOVAL_WAIT_S)

    async def _remove_previous_container(self, work: AttemptSpec) -> None:
        """Remove the container that a new one replaces; wait if a user has started it again."""
        if (previous := await self._find_previous_container(work)) is not None:
            removal = self.start_removal(previous)
            if previous.pid:
                await asyncio.wait({removal})

    def start_removal(self, container: Container) -> asyncio.Task[TaskEvent | None]:
        """Remove a task's outdated container in the background, unless that has begun."""

        async def remove() -> None:
            with contextlib.suppress(DrayError):  # repeated when the engine is back
                await self._remove_container(container)

        identity = container.identity
        if identity not in self._removals:
            self._removals[identity] = self._context.run_in_background(remove())
            self._removals[identity].add_done_callback(lambda _: self._removals.pop(identity))
        return self._removals[identity]

    async def keep_task(
        self, work: AttemptSpec, state: TaskState, *, may_run: bool = False
    ) -> None:
        """Leave a task only its container, its address and its files."""
        if state.container_id and not may_run:  # a user may have started it, unknown to the leader
            await self.stop(work, replace(state, started_unix_s=0.0), decide_stop(StopCause.KEPT))
        await self._network.release_host_ports(state.task_id)

    async def remove_kept_container(self, state: TaskState, volume: str) -> None:
        """Remove a kept task's container if it has a volume, which is to be removed."""
        container = await self._inspect(self._context.get_attempt_spec(state), state.container_id)
        if (
            container
            and not container.is_alive
            and volume in dict(container.mount_sources).values()
        ):
            await self._remove_container(container, is_last=True)

    async def remove_abandoned_containers(self, volume: str) -> None:
        """Remove the abandoned containers that have a volume, which a user has told to remove."""
        for container_id in self._damaged.list_users(volume):
            with contextlib.suppress(DrayError):  # the volume's removal is refused, and says why
                await self._runtime.remove(container_id)

    async def clean_up_task(self, work: AttemptSpec, state: TaskState) -> None:
        """Remove a task's containers, address and files from the node. Volumes stay."""
        await self._wait_for_removals(state.task_id)
        # Quick crashes and daemon restarts can leave containers of any earlier attempt.
        for container in await self._list_containers(work.cluster_id, state.task_id):
            if not explain_foreign_container(container, known=(state.container_id,)):
                await self._remove_container(container, is_last=True)
        self._start_refusals.pop(state.task_id, None)
        self._anonymous_volumes.forget_task(state.task_id, state.slot)
        self.attach_gate.forget_task(state.task_id)
        await self._network.release_addresses(state.task_id)
        await self._contents.remove_task_files(state.task_id)
        self.secrets.forget(state.task_id)
        self._context.replaced.request_check()

    async def _wait_for_removals(self, task_id: TaskId) -> None:
        if removals := [t for key, t in self._removals.items() if key and key.task_id == task_id]:
            await asyncio.wait(removals)

    async def _remove_container(self, container: Container, *, is_last: bool = False) -> None:
        """Remove a container once its log is archived, unless it is damaged or its files stay."""
        if container.container_id not in self._doomed_ids:
            if container.damage:
                with contextlib.suppress(EngineFailed):  # a timeout proves no damage, and is raised
                    container = await self._runtime.inspect(container.container_id) or container
            if container.damage:
                await self._damaged.abandon(container, container.damage)
                return
            await self._save_before_removal(container)
            if is_last and await self._context.replaced.keep(container):
                return
        self._doomed_ids.add(container.container_id)  # a failed removal leaves it dead
        await self._runtime.remove(container.container_id)
        self._doomed_ids.discard(container.container_id)

    async def _save_before_removal(self, container: Container) -> None:
        if self._archive_log is not None and container.identity is not None:
            await self._archive_log(container, self.secrets.get_values(container.identity.task_id))
        await self._wait_for_log_readers(container.container_id)
        await self._recover_journals(container.container_id)
        await self._anonymous_volumes.retain_volumes(container)
        with contextlib.suppress(DrayError):  # on a full disk, the removal frees space
            await self._runtime.keep_mounted_volumes(container.container_id)
