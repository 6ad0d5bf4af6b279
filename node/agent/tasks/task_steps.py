"""Executes the commands of a task's state machine: pull, create, start, watch, stop, clean up.

Each step is idempotent and checks the current state first. It is retried after the engine was
unreachable, and by the next daemon if this one is killed in the middle.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol

from dray.clock import Clock
from dray.errors import DrayError
from dray.model import Mount, RestartCondition, ServiceKey, SlotKey
from dray.names import TaskId
from dray.node.agent.core.adoption import make_exit_event
from dray.node.agent.core.anonymous_volumes import with_volumes
from dray.node.agent.core.container_request import (
    AttemptSpec,
    container_name,
    container_request,
    file_requests,
    non_cluster_network,
    services_shared_with,
)
from dray.node.agent.core.placeholders import placeholders, with_placeholders
from dray.node.agent.core.task import (
    ContainerCreated,
    ContainerEnded,
    ContainerGone,
    ContainerStarted,
    ContainerStopped,
    Event,
    HookFailed,
    ImageReady,
    Now,
    StepRefused,
    TaskRules,
    TaskState,
    restart_delay_after,
    restarts_immediately,
)
from dray.node.agent.tasks.anonymous_volumes import AnonymousVolumes
from dray.node.agent.tasks.contents import ContentFiles
from dray.node.agent.tasks.docker_sockets import NOT_SERVED, DockerSockets
from dray.node.agent.tasks.hooks import run_hook, stop_gracefully
from dray.node.agent.tasks.images import PeerImage, TaskImages, is_local_enough
from dray.node.agent.tasks.platforms import Platforms
from dray.node.core.volumes import VolumePlan, volume_plan
from dray.node.interfaces import Attached, AttachRefused, NodeNetwork
from dray.node.runtime.core.last_output import OUTPUT_BYTES_MAX, last_output
from dray.node.runtime.core.signals import KILLED_EXIT_CODE
from dray.node.runtime.interface import (
    Container,
    ContainerState,
    Created,
    LogQuery,
    PullProgress,
    Refusal,
    Refused,
    Runtime,
    Started,
)
from dray.templates.swarm import fill_content

__all__ = ["LOG_TAIL_LINES", "LocalServices", "Steps"]

DRAIN_POLL_S: Final = 0.25  # between two counts of a draining container's connections
LOG_TAIL_LINES: Final = 5
LAST_OUTPUT_TIMEOUT_S: Final = 2.0  # of a container that is not restarted
LOG_TAIL_QUICK_TIMEOUT_S: Final = 0.5  # of one that is; reading usually takes about 10 ms
NOT_GRANTED: Final = "waits for the leader, which is unreachable: a singleton needs a lease"
PLATFORM_FAILURE_S: Final = 5.0  # a program for another processor fails at once, if it does


@dataclass(frozen=True, slots=True)
class _Precreated:
    """A container that is created in advance of its attempt, to speed up a restart.

    Attributes:
        work: The attempt.
        image_digest: Of its image, which is on the node.
        making: Ends with `ContainerCreated`, unless it failed.
    """

    work: AttemptSpec
    image_digest: str
    making: asyncio.Task[Event | None]


def _can_precreate(work: AttemptSpec, state: TaskState) -> bool:
    """Return whether the next container waits neither for a registry nor for another container."""
    is_local = is_local_enough(work.entry.template.container.image)
    return is_local and bool(state.image_digest) and not services_shared_with(work)


class LocalServices(Protocol):
    """The services of this node: their containers, and their published endpoints."""

    def container_of(self, service: ServiceKey) -> str | None:
        """Return the container id of a running task of a service; None: there is none here."""
        ...

    def tasks_of(self, slot: SlotKey) -> Sequence[TaskState]:
        """Return the tasks of a slot that are on this node."""
        ...

    async def may_run(self, work: AttemptSpec) -> bool:
        """Return whether a container may start now; a singleton needs a lease."""
        ...

    def has_lapsed(self, task_id: TaskId) -> bool:
        """Return whether a singleton was killed because its lease expired."""
        ...

    async def withdrawn(self, service: ServiceKey) -> bool:
        """Wait until clients stop using withdrawn endpoints; return whether others remain."""
        ...

    def process_ended(self, container_id: str, *, may_return: bool) -> None:
        """Publish a container's end at once; the engine reports it later."""
        ...

    def begin(self, step: Coroutine[None, None, Event | None]) -> asyncio.Task[Event | None]:
        """Run a step in the background."""
        ...


class Steps:
    """The steps of all tasks of a node."""

    def __init__(
        self,
        runtime: Runtime,
        network: NodeNetwork,
        contents: ContentFiles,
        services: LocalServices,
        clock: Clock,
        on_volume_created: Callable[[], None],
        wait_for_log_readers: Callable[[str], Awaitable[None]],
        platforms: Platforms,
        docker_sockets: DockerSockets | None = None,
        retain_job_log: Callable[[AttemptSpec, str], Awaitable[None]] | None = None,
        peer_image: PeerImage | None = None,
    ) -> None:
        """Make the steps.

        Args:
            runtime: Runs the containers.
            network: Gives them addresses.
            contents: Writes their configs and secrets.
            services: The node's other services.
            clock: Measures time.
            on_volume_created: Called when a volume was made.
            wait_for_log_readers: Waits until nobody reads the logs of a container any more.
            platforms: Checks images against the node's processor.
            docker_sockets: What containers get that mount Docker's socket; None: the engine's own.
            retain_job_log: Called with each container of a task that is forgotten, before it goes.
            peer_image: Fetches an image from another node; None: none is copied.
        """
        self._images = TaskImages(runtime, contents, peer_image)
        self._anonymous_volumes = AnonymousVolumes(
            runtime, self._images, services.tasks_of, on_volume_created
        )
        self._retain_job_log = retain_job_log
        self._on_volume_created = on_volume_created
        self._wait_for_log_readers = wait_for_log_readers
        self._platform_checker = platforms
        self._docker_sockets = docker_sockets
        self._runtime = runtime
        self._network = network
        self._contents = contents
        self._services = services
        self._clock = clock
        self._precreated_by_task: dict[TaskId, _Precreated] = {}

    async def pull(self, work: AttemptSpec, progress: Callable[[PullProgress], None]) -> Event:
        """Bring the image to the node."""
        if (
            precreated := self._precreated_by_task.get(work.task.task_id)
        ) and precreated.work.attempt == work.attempt:
            return ImageReady(precreated.image_digest)
        image = work.entry.template.container.image
        if not image.reference:  # an adopted container whose service no assignment has described
            return StepRefused(
                Refused(
                    Refusal.OTHER,
                    "the configuration of its service has not arrived yet",
                    retryable=True,
                )
            )
        pulled = await self._images.ensure(work, progress)
        if isinstance(pulled, Refused):
            return StepRefused(pulled)
        refused = await self._platform_checker.refusal(image, pulled)
        return ImageReady(pulled.image_digest) if refused is None else StepRefused(refused)

    # ---- create ----------------------------------------------------------------------------------

    async def create(self, work: AttemptSpec) -> Event:
        """Create volumes, files, addresses and the container, or find the existing container."""
        precreated = await self._pop_precreated_result(work)
        if isinstance(precreated, ContainerCreated):
            return precreated
        previous = replace(work, attempt=work.attempt - 1)
        before = await self.find(previous) if previous.attempt else None
        return await self._create_container(work, before.container_id if before is not None else "")

    def _start_precreate(self, work: AttemptSpec, previous: TaskState) -> None:
        """Start creating the next container while the engine still cleans up the previous one."""
        create_task = self._services.begin(self._precreate(work, previous.container_id))
        self._precreated_by_task[work.task.task_id] = _Precreated(
            work, previous.image_digest, create_task
        )

    async def _precreate(self, work: AttemptSpec, previous_id: str) -> Event | None:
        with contextlib.suppress(DrayError):  # `create` retries later
            return await self._create_container(work, previous_id)
        return None

    async def _pop_precreated_result(self, work: AttemptSpec) -> Event | None:
        """Return the result of creating an attempt's container in advance, if there is one."""
        precreated = self._precreated_by_task.get(work.task.task_id)
        if precreated is None:
            return None
        create_task = precreated.making
        await asyncio.wait(
            {create_task}
        )  # it is not cancelled with this: it might take effect anyway
        self._precreated_by_task.pop(work.task.task_id, None)
        if create_task.cancelled() or create_task.exception() is not None:
            return None  # the agent's loop has restarted since
        return create_task.result() if precreated.work.attempt == work.attempt else None

    async def drop_precreated(self, work: AttemptSpec) -> None:
        """Remove a container that was created in advance for an attempt that will not run."""
        precreated = await self._pop_precreated_result(replace(work, attempt=work.attempt + 1))
        if isinstance(precreated, ContainerCreated):
            await self._runtime.remove(precreated.container_id)

    async def _create_container(self, work: AttemptSpec, previous_id: str) -> Event:
        """Create a container.

        Args:
            work: Its attempt.
            previous_id: The previous attempt's container; empty if there is none. It is not looked
                up here, because the engine does not respond about a container while cleaning it up.
        """
        values = placeholders(work, await self._platform_checker.node_platform())
        filled = with_placeholders(work, values)
        if isinstance(filled, Refused):
            return StepRefused(filled)
        work = filled
        volumes = await self._ensure_volumes(work, is_restart=bool(previous_id))
        if isinstance(volumes, Refused):
            return StepRefused(volumes)
        requests = file_requests(work)
        if isinstance(requests, Refused):
            return StepRefused(requests)
        files = await self._contents.files(
            work.task.task_id,
            work.task.slot.project,
            requests,
            partial(fill_content, values, work.entry.template.container),
        )
        if isinstance(files, Refused):
            return StepRefused(files)
        anonymous = await self._anonymous_volumes.provide(
            work, previous_id, (path for _, path in files)
        )
        if isinstance(anonymous, Refused):
            return StepRefused(anonymous)
        shared = self._find_namespace_providers(work)
        if isinstance(shared, Refused):
            return StepRefused(shared)
        attached = await self._attach_network(work, shared)
        if isinstance(attached, AttachRefused):
            refused = Refused(Refusal.ADDRESS_TAKEN, attached.message, attached.retryable)
            return StepRefused(refused)
        mounts = await self._replace_docker_socket(work, volumes.mounts)
        request = container_request(
            work,
            attached.network,
            mounts=with_volumes(volumes.mounts if mounts is None else mounts, anonymous.names),
            files=files,
            shared=shared,
            # Docker loses track of a volume's user if it is both inherited and mounted by name.
            previous_id="" if anonymous.names else previous_id,
        )
        created = await self._images.create(request)
        if isinstance(created, Refused) and created.refusal is Refusal.NAME_TAKEN:
            existing = await self.find(work)
            created = Created(existing.container_id) if existing is not None else created
        if isinstance(created, Refused):
            return StepRefused(created)
        warning = NOT_SERVED if mounts is None else anonymous.remark
        if created.dropped:
            warning = f"this node does not support {', '.join(created.dropped)}"
        return ContainerCreated(created.container_id, attached.address, attached.address6, warning)

    def _find_namespace_providers(self, work: AttemptSpec) -> dict[ServiceKey, str] | Refused:
        """Return the ids of the containers whose namespaces an attempt shares, by service."""
        shared = {}
        for service in services_shared_with(work):
            container_id = self._services.container_of(service)
            if container_id is None:
                text = f"no container of {service.service} runs on this node"
                return Refused(Refusal.NETWORK_MISSING, text, retryable=True)
            shared[service] = container_id
        return shared

    async def _replace_docker_socket(
        self, work: AttemptSpec, mounts: tuple[Mount, ...]
    ) -> tuple[Mount, ...] | None:
        """Return mounts with the cluster's Docker API for Docker's socket; None: it is not here."""
        sockets, spec = self._docker_sockets, work.entry.template.container
        return mounts if sockets is None else await asyncio.to_thread(sockets.mounts, spec, mounts)

    async def _ensure_volumes(self, work: AttemptSpec, *, is_restart: bool) -> VolumePlan | Refused:
        """Create the volumes of a task; those that its last container had stay as they are."""
        plan = volume_plan(work.entry.template.container.mounts, work.parts, work.cluster_id)
        if isinstance(plan, Refused):
            return plan
        for name in plan.need:
            if not await self._runtime.volume_exists(name):
                return Refused(
                    Refusal.VOLUME_MISSING,
                    f"volume {name} is no longer on this node, and is not created again because "
                    "its data would be missing: restore it, or run `docker volume create`",
                )
        for request in plan.make:
            if is_restart and await self._runtime.volume_exists(request.name):
                continue
            refused = await self._runtime.ensure_volume(request)
            if refused is not None:
                return refused
        if plan.make:
            self._on_volume_created()
        return plan

    async def _attach_network(
        self, work: AttemptSpec, shared: dict[ServiceKey, str]
    ) -> Attached | AttachRefused:
        network = non_cluster_network(work, shared)
        if network is not None:
            return Attached(network)
        return await self._network.attach(
            work.task, work.entry.template, work.parts, work.entry.ports
        )

    async def find(self, work: AttemptSpec) -> Container | None:
        """Return the attempt's container, found by name and labels; None: there is none."""
        container = await self._runtime.inspect(container_name(work))
        return container if container is not None and container.identity == work.identity else None

    # ---- start -----------------------------------------------------------------------------------

    async def start(self, work: AttemptSpec, state: TaskState) -> Event:
        """Start the container and run its post_start hooks."""
        if not await self._services.may_run(work):
            return StepRefused(Refused(Refusal.OTHER, NOT_GRANTED, retryable=True))
        result = await self._runtime.start(state.container_id)
        if isinstance(result, Refused) and self._services.has_lapsed(work.task.task_id):
            result = Refused(Refusal.OTHER, NOT_GRANTED, retryable=True)  # ended while it started
        if isinstance(result, Refused):
            remark = self._platform_checker.remark(state.image_digest)
            if remark and result.refusal is Refusal.COMMAND_NOT_EXECUTABLE:
                result = replace(result, message=f"{remark}: {result.message}")
            return StepRefused(result)
        assert isinstance(result, Started)
        for hook in work.entry.template.container.post_start:
            failure = await run_hook(self._runtime, state.container_id, hook)
            if failure:
                return HookFailed(f"post_start `{' '.join(hook.command)}` {failure}")
        container = await self._runtime.inspect(state.container_id)
        if container is None:
            return ContainerGone()
        started_unix_s = container.started_unix_s or self._clock.unix_s()
        return ContainerStarted(started_unix_s, container.health, container.check_failure)

    # ---- watch -----------------------------------------------------------------------------------

    async def watch(self, work: AttemptSpec, state: TaskState) -> Event:
        """Wait for the container's end.

        If another attempt follows, it does not wait for the reason: see `explained`.
        """
        await self.drop_precreated(
            work
        )  # the container had exited, and a user ran `docker restart`
        container_id = state.container_id
        with contextlib.suppress(DrayError):  # repeated before the container is removed
            await self._anonymous_volumes.record_use(work, container_id)
        rules = TaskRules(work.entry.template.restart, is_job=work.entry.is_job)
        may_return = not rules.is_job and rules.restart.condition is not RestartCondition.NONE

        def process_ended() -> None:
            self._services.process_ended(container_id, may_return=may_return)
            if _can_precreate(work, state) and restarts_immediately(state, rules, self._now()):
                self._start_precreate(replace(work, attempt=work.attempt + 1), state)

        container = await self._runtime.wait(container_id, process_ended)
        if container is None:
            return ContainerGone()
        has_lapsed = self._services.has_lapsed(work.task.task_id)
        ended = replace(make_exit_event(container), has_lapsed=has_lapsed)
        if (
            ended.exit_code
            and container.finished_unix_s - container.started_unix_s < PLATFORM_FAILURE_S
        ):
            ended = replace(ended, remark=self._platform_checker.remark(state.image_digest))
        now = self._now()
        if not ended.exit_code or restart_delay_after(state, ended, rules, now) is not None:
            return ended
        self._services.process_ended(container_id, may_return=False)  # before the log is read
        ended = await self.explained(container_id, ended, LAST_OUTPUT_TIMEOUT_S)
        return replace(ended, late_s=self._clock.monotonic_s() - now.at_s)

    def _now(self) -> Now:
        return Now(self._clock.monotonic_s(), self._clock.unix_s())

    async def explained(
        self, container_id: str, ended: ContainerEnded, timeout_s: float = LOG_TAIL_QUICK_TIMEOUT_S
    ) -> ContainerEnded:
        """Add the cause to an exit event, from the engine and the container's log tail.

        Args:
            container_id: The container.
            ended: What is known of its end.
            timeout_s: Limit for reading its output.
        """
        if ended.exit_code == KILLED_EXIT_CODE and not ended.oom_killed:
            with contextlib.suppress(DrayError):
                ended = replace(ended, oom_killed=await self._runtime.was_oom(container_id))
        if ended.exit_code and not ended.remark:
            ended = replace(ended, remark=await self._read_log_tail(container_id, timeout_s))
        return ended

    async def _read_log_tail(self, container_id: str, timeout_s: float) -> str:
        """Return the end of a container's output; empty when it cannot be read in time."""
        output = b""
        with contextlib.suppress(DrayError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                query = LogQuery(tail_lines=LOG_TAIL_LINES)
                async with self._runtime.logs(container_id, query) as chunks:
                    async for chunk in chunks:
                        output = (output + chunk.data + b"\n")[-OUTPUT_BYTES_MAX:]
        return last_output(output)

    # ---- stop ------------------------------------------------------------------------------------

    async def stop(self, work: AttemptSpec, state: TaskState) -> Event:
        """Withdraw the endpoint, drain connections, run pre_stop hooks, then stop the container."""
        container_id = state.container_id
        if not container_id:
            container = await self.find(work)
            if container is None:
                return ContainerStopped()
            container_id = container.container_id
        container = await self._runtime.inspect(container_id)
        if container is None or container.state not in (
            ContainerState.RUNNING,
            ContainerState.PAUSED,
        ):
            return ContainerStopped()
        spec = work.entry.template.container
        has_others = False
        if state.started_unix_s:
            has_others = await self._services.withdrawn(work.task.slot.service_key)
        is_graceful = state.stop_cause is not None and state.stop_cause.is_orderly
        if has_others and state.address and is_graceful:
            await self._drain(container.pid, spec.stop_grace_s)
        if is_graceful:
            await stop_gracefully(self._runtime, self._clock, container_id, spec)
        else:
            await self._runtime.stop(container_id, signal="", grace_s=spec.stop_grace_s)
        await self._anonymous_volumes.record_use(work, container_id)
        return ContainerStopped()

    async def _drain(self, pid: int, grace_s: float) -> None:
        """Wait until a container has no TCP connections left, for at most its grace period."""
        deadline_at_s = self._clock.monotonic_s() + grace_s
        with contextlib.suppress(DrayError):  # without a count there is nothing to wait for
            while await self._network.connections(pid):
                remaining_s = deadline_at_s - self._clock.monotonic_s()
                if remaining_s <= 0:
                    return
                await self._clock.sleep(min(remaining_s, DRAIN_POLL_S))

    # ---- clean up --------------------------------------------------------------------------------

    async def remove_outdated(self, work: AttemptSpec) -> None:
        """Remove the container of the attempt before the previous one, whose logs stay readable."""
        outdated = replace(work, attempt=work.attempt - 2)
        if outdated.attempt >= 1 and (container := await self.find(outdated)) is not None:
            await self._remove_container(container)

    async def forget(self, work: AttemptSpec, state: TaskState) -> None:
        """Remove a task's containers, address and files from the node. Volumes stay."""
        await self.drop_precreated(work)
        # After quick crashes, the container of the attempt before the previous one may be left.
        for attempt in range(max(1, state.attempt - 2), state.attempt + 2):
            container = await self.find(replace(work, attempt=attempt))
            if container is not None:
                if self._retain_job_log is not None:
                    await self._retain_job_log(
                        replace(work, attempt=attempt), container.container_id
                    )
                await self._remove_container(container)
        self._anonymous_volumes.forget(state.task_id)
        await self._network.release(state.task_id)
        await self._contents.remove(state.task_id)

    async def _remove_container(self, container: Container) -> None:
        """Remove a container once its log readers have finished."""
        await self._wait_for_log_readers(container.container_id)
        await self._anonymous_volumes.keep(container)
        await self._runtime.remove(container.container_id)
