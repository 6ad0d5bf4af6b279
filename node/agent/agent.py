"""Runs the tasks that the leader assigned to this node, and publishes their endpoints."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field, replace
from platform import machine
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.model import (
    Assignment,
    AttemptState,
    Health,
    ProjectParts,
    ServiceKey,
    SlotKey,
    TaskSpecEntry,
)
from dray.model.project import has_data
from dray.names import ClusterId, NodeId, TaskId, job_of_run
from dray.node.agent.connection_holder import ConnectionHolder
from dray.node.agent.container_tracker import ContainerTracker
from dray.node.agent.core.assignment import (
    AssignedTasks,
    AssignmentContext,
    RejectedAssignment,
    describe_dependency_wait,
    describe_orphan_conflict,
    diff_assignment,
    has_new_image_source,
    select_dependencies,
    validate_assignment,
)
from dray.node.agent.core.container_request import AttemptSpec, make_placeholder_attempt
from dray.node.agent.core.published_endpoints import (
    describe_node,
    has_endpoint,
    is_restarting_soon,
)
from dray.node.agent.core.stop_gate import may_have_lost_successor
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import (
    ContainerExited,
    DesiredStateChanged,
    ImageSourceChanged,
    TaskEvent,
    format_exit_reason,
)
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.endpoint_publisher import EndpointPublisher
from dray.node.agent.logs.archive import LogArchive
from dray.node.agent.logs.archiver import LogArchiver
from dray.node.agent.logs.core import LogRetention
from dray.node.agent.logs.reader import LogReader, NodeLogs
from dray.node.agent.logs.sources import LogReaderCounts
from dray.node.agent.namespace_followers import NamespaceFollowers
from dray.node.agent.port_monitor import PortMonitor, PortProbe
from dray.node.agent.scale_to_zero import ScaleToZeroController
from dray.node.agent.shutdown import stop_all_containers
from dray.node.agent.singletons import NullGuard, SingletonGuard, SingletonLeaseManager
from dray.node.agent.tasks.contents import ContentFileStore
from dray.node.agent.tasks.damaged_containers import DamagedContainers
from dray.node.agent.tasks.docker_sockets import DockerSockets
from dray.node.agent.tasks.engine_outage import EngineOutageMonitor
from dray.node.agent.tasks.images import (
    PeerImageFetcher,
    PlatformChecker,
    read_emulated_architectures,
)
from dray.node.agent.tasks.replaced_containers import ReplacedContainers
from dray.node.agent.tasks.task_runner import TaskRunner
from dray.node.agent.tasks.task_steps import TaskStepExecutor, VolumePreparer
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.agent.tasks.write_leases import (
    LEASE_POLL_INTERVAL_S,
    NullFence,
    VolumeFence,
    WriteLeaseGate,
)
from dray.node.agent.unhealthy_tasks import UnhealthyTaskController
from dray.node.agent.volume_removal import VolumeRemover
from dray.node.core.usable_endpoints import is_service_ready
from dray.node.dns.core.resolver import RECORD_TTL_S
from dray.node.interfaces import Discovery, NodeNetwork
from dray.node.resources.memory_kills import MemoryKills
from dray.node.runtime.interface import (
    Container,
    PullProgress,
    Runtime,
)
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.capture import PauseRegistry
from dray.node.volumes.journals.keeper import JournalKeeper
from dray.node.volumes.keeping import VolumeKeeping
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirrors import Mirrors
from dray.utils.concurrency import wait_for_first
from dray.views import LogQuery

ADOPTION_WAIT_S: Final = 3.0  # for the engine, before a new daemon publishes its stored tasks
# How long an exit stays reported, so that no scheduling round misses it.
EXIT_REPORT_HOLD_S: Final = 0.5
# How long clients go on using an endpoint after all name servers and VIP tables have dropped it:
# the TTL of their cached answers, and connections that are being made meanwhile.
_CLIENT_DNS_CACHE_S: Final = RECORD_TTL_S + 0.5
_PUBLISH_DEBOUNCE_S: Final = 0.005
_CACHED_SPECS_MAX: Final = 2_000  # revisions of services that are kept from one stream


@dataclass(frozen=True, slots=True)
class AgentSettings:
    """The agent's settings, which never change.

    Attributes:
        address: IP address by which peers reach it.
        restart_wait_s: How long it waits for a leader before it starts tasks from the stored
            assignment.
        log_retention: Limits for the logs of removed containers.
    """

    node_id: NodeId
    node_name: str
    address: str
    restart_wait_s: float = 10.0
    log_retention: LogRetention = field(default_factory=LogRetention)


@dataclass(frozen=True, slots=True)
class AgentDependencies:
    """The adapters through which the agent acts."""

    disk: DataDirectory
    runtime: Runtime
    network: NodeNetwork
    discovery: Discovery
    content_files: ContentFileStore
    clock: Clock
    log: Logger
    read_emulated_architectures: Callable[[], frozenset[str] | None] = read_emulated_architectures
    """Returns the architectures that the kernel emulates, None if it does not say; blocks."""
    docker_sockets: DockerSockets | None = None
    """None: containers get the engine's own."""
    singleton_guard: SingletonGuard = field(default_factory=NullGuard)
    fetch_peer_image: PeerImageFetcher | None = None
    """None: no image is copied from other nodes."""
    wait_for_dns: Callable[[], Awaitable[None]] | None = None
    """Returns once the node's DNS server can answer a new task; None: it always can."""
    fence: VolumeFence = field(default_factory=NullFence)
    prepare_volumes: VolumePreparer | None = None
    """None: the node has no storage pool."""
    has_stalled: Callable[[], bool] = bool
    memory_kills: MemoryKills | None = None
    directories: LocalDirectories | None = None
    journals: JournalKeeper | None = None
    mirrors: Mirrors | None = None
    port_probe: PortProbe | None = None


class Agent:
    """Runs a node's tasks. Call `load_stored_state`, then `run`; the session calls the rest."""

    def __init__(self, settings: AgentSettings, parts: AgentDependencies) -> None:
        """Make an agent without tasks."""
        self._settings = settings
        self._parts = parts
        self._clock = clock = parts.clock
        self.tasks = TaskTable(parts.clock, parts.log, parts.disk.write_tasks)
        self.assigned: AssignedTasks | None = None
        self.cluster_id: ClusterId | None = None
        self.pull_progress_by_image: dict[str, PullProgress] = {}
        self.volumes_changed = ChangeSignal()
        self.damaged = DamagedContainers(parts.runtime, parts.disk.path, clock, parts.log)
        self.replaced = self._make_replaced_containers()
        notify, make_way = self.volumes_changed.notify, self.remove_kept_containers
        self.volume_remover = VolumeRemover(parts.runtime, self.tasks, parts.log, notify, make_way)
        self.data_directory = path = parts.disk.path
        self.volume_keeping = VolumeKeeping(parts.runtime, path, self.volumes_changed, parts.log)
        parts.runtime.while_removing = self.volume_keeping.while_removing
        self.pauses = PauseRegistry(parts.disk.path / "pauses", parts.clock, self._is_in_transition)
        self.log_reader_counts = LogReaderCounts()
        self.log_archive = LogArchive(parts.disk.path, settings.log_retention, clock, parts.log)
        self._log_archiver = LogArchiver(self.log_archive, parts.runtime, parts.clock, parts.log)
        self._write_leases = WriteLeaseGate(parts.fence)
        self.steps = TaskStepExecutor(
            parts.runtime,
            parts.network,
            parts.content_files,
            self,
            parts.clock,
            self.volumes_changed.notify,
            self.log_reader_counts.wait_until_drained,
            PlatformChecker(parts.runtime, parts.read_emulated_architectures),
            parts.docker_sockets,
            self._archive_log,
            parts.fetch_peer_image,
            self._write_leases,
            parts.prepare_volumes,
            self.volume_keeping.mark_used,
            parts.memory_kills,
            parts.directories,
            parts.journals,
            parts.mirrors,
        )
        self.singletons = SingletonLeaseManager(
            self.tasks, parts.singleton_guard, self.get_attempt_spec, parts.clock, parts.log
        )
        self._outage_monitor = EngineOutageMonitor(
            self.tasks, parts.runtime, parts.clock, self._wake_runner
        )
        self._unhealthy_tasks = self._make_unhealthy_task_controller()
        self._cached_specs: dict[tuple[ServiceKey, int], TaskSpecEntry] = {}
        self._departed: dict[TaskId, AttemptSpec] = {}  # no longer assigned, and stopping
        self._runners: dict[TaskId, TaskRunner] = {}
        self._task_group: asyncio.TaskGroup | None = None
        self._containers = ContainerTracker(
            self, parts.runtime, self._outage_monitor, self._wake_runner, clock, parts.log
        )
        node = describe_node(settings.node_id, settings.node_name, machine())
        self._publisher = EndpointPublisher(parts.discovery, parts.network, settings.address, node)
        self._holder = ConnectionHolder(
            self.tasks, parts.network, parts.discovery, parts.runtime, parts.clock
        )
        self.endpoints_published = asyncio.Event()
        self.has_adopted_containers = False
        self._has_host_rebooted = False
        self._is_shutting_down = False
        self.drain_deadline_s = math.inf
        self._cluster_joined = ChangeSignal()
        self._assignment_confirmed = asyncio.Event()
        self._may_start_from_disk = asyncio.Event()

    # ---- stored state ----------------------------------------------------------------------------

    async def load_stored_state(self) -> None:
        """Read the tasks and the assignment that the previous daemon stored; called once, first."""
        await self.pauses.recover()
        await self.log_archive.load()
        await self.damaged.load()
        await self.replaced.load()
        disk = self._parts.disk
        stored = await asyncio.to_thread(disk.read_tasks)
        boot_id = await asyncio.to_thread(disk.read_boot_id)
        self._has_host_rebooted = bool(stored.boot_id) and stored.boot_id != boot_id
        self.assigned = await asyncio.to_thread(disk.read_assignment)
        if self.assigned is not None:
            self.cluster_id = self.assigned.assignment.cluster_id
            self.tasks.set_restart_rules(self.assigned)
        await self.steps.secrets.load(self.assigned)
        self.tasks.load(stored.states, stored.orphans, boot_id)
        if self._has_host_rebooted:
            self._outage_monitor.record_reboot()
        await self.singletons.load_stored_leases()
        for problem in disk.pop_decode_errors():
            self._parts.log.warning("unreadable file quarantined", error=problem)

    def set_cluster_id(self, cluster_id: ClusterId) -> None:
        """Set the cluster that the node belongs to."""
        assert self.cluster_id in (None, cluster_id), (self.cluster_id, cluster_id)
        self.cluster_id = cluster_id
        self._cluster_joined.notify()

    # ---- assignments from the leader -------------------------------------------------------------

    def clear_cached_specs(self) -> None:
        """Forget the specs that the previous stream carried."""
        self._cached_specs.clear()

    def cache_specs(self, entries: Iterable[TaskSpecEntry]) -> None:
        """Keep specs of this stream: the leader sends each only once on a stream."""
        for entry in entries:
            self._cached_specs[(entry.service, entry.service_revision)] = entry
        while len(self._cached_specs) > _CACHED_SPECS_MAX:  # the next stream sends the oldest again
            del self._cached_specs[next(iter(self._cached_specs))]

    async def apply_assignment(
        self, assignment: Assignment, projects: Iterable[ProjectParts]
    ) -> RejectedAssignment | None:
        """Store and apply an assignment; return why it was refused, or None.

        Raises:
            DrayError: It cannot be written to the disk; the previous one stays in force.
        """
        cluster_id = self.cluster_id or assignment.cluster_id
        context = AssignmentContext(
            cluster_id, self._settings.node_id, self.assigned, tuple(self._cached_specs.values())
        )
        result = validate_assignment(context, assignment, projects)
        self.cache_specs(assignment.specs)
        if isinstance(result, RejectedAssignment):
            return result
        await self._store_and_apply_assignment(result)
        self._mark_assignment_confirmed()
        return None

    async def _store_and_apply_assignment(self, assigned: AssignedTasks) -> None:
        before = self.assigned
        self.tasks.set_restart_rules(assigned)
        change = diff_assignment(assigned, before, self.tasks.states, self.tasks.orphan_ids)
        if frozenset(change.orphans) != self.tasks.orphan_ids:
            self.tasks.orphan_ids = frozenset(change.orphans)
            self.tasks.changed.notify()
            # Before the assignment is written, which would stop them otherwise.
            await self.tasks.flush()
        if before != assigned:
            await asyncio.to_thread(self._parts.disk.write_assignment, assigned)
        for state in tuple(self.tasks.states.values()):
            if not state.service_revision:  # stored by an earlier release, or adopted
                revision = self._get_revision(state.task_id)
                self.tasks.replace_state(replace(state, service_revision=revision))
        self._departed = self._list_departed(assigned, change.to_stop)
        self.assigned = assigned
        if before and before.assignment.replaced_slots != assigned.assignment.replaced_slots:
            self.replaced.request_check()
        # Again: adoption may have found unknown containers meanwhile.
        change = diff_assignment(assigned, before, self.tasks.states, self.tasks.orphan_ids)
        self.tasks.orphan_ids = frozenset(change.orphans)
        for task in change.to_start:
            state = TaskState(task.task_id, task.slot, since_unix_s=self._clock.unix_s())
            self.tasks.add(replace(state, service_revision=task.service_revision))
            self._start_runner(task.task_id)
        self._end_unseen_tasks()
        awaiting = frozenset(key for key in change.to_stop if self._awaits_successor(key))
        self.tasks.set_awaiting_successor(awaiting)
        for task_id in change.to_stop:
            if task_id in self.tasks.states and task_id not in awaiting:
                self.tasks.apply_event(task_id, DesiredStateChanged(False))
        for task_id in (*change.to_stop, *change.to_forget):
            is_at_rest = self.is_kept(task_id) and self.tasks.states[task_id].is_kept
            if not is_at_rest or self.tasks.states[task_id].is_started_by_user:
                self._wake_runner(task_id)
        for task_id in change.to_keep:
            state = self.tasks.states[task_id]
            if state.is_kept:
                self._wake_runner(task_id)
            elif state.state is AttemptState.REJECTED and has_new_image_source(
                before, assigned, task_id
            ):
                self.tasks.apply_event(task_id, ImageSourceChanged())
                self._wake_runner(task_id)
        self.tasks.changed.notify()

    def _end_unseen_tasks(self) -> None:
        """End the tasks that first arrive with a stop, once no container is unknown.

        One of `dray create` is unwanted from its beginning, so it gets its container first.
        """
        if self.assigned is None or not self.has_adopted_containers:
            return
        for task in self.assigned.assignment.tasks:
            if task.stop and task.task_id not in self.tasks.states:
                is_created = self.assigned.get_spec_entry(task).creates_container
                state = TaskState(task.task_id, task.slot, is_wanted=not is_created)
                self.tasks.add(replace(state, service_revision=task.service_revision))
                self.tasks.apply_event(task.task_id, DesiredStateChanged(False))
                self._start_runner(task.task_id)

    def _awaits_successor(self, task_id: TaskId) -> bool:
        """Return whether a running task's stop waits until the leader confirms it."""
        task = self.assigned.tasks.get(task_id) if self.assigned else None
        state = self.tasks.states.get(task_id)
        if task is None or state is None or state.state is not AttemptState.RUNNING:
            return False
        view, has_stalled = self._parts.discovery.view(), self._parts.has_stalled()
        return may_have_lost_successor(task, view, has_stalled=has_stalled)

    def _list_departed(
        self, assigned: AssignedTasks, to_stop: Iterable[TaskId]
    ) -> dict[TaskId, AttemptSpec]:
        """Return the specs of tasks that were replaced while the node was away, for their drain.

        A singleton or a task with data gets none: its successor already runs.
        """
        states = (self.tasks.states.get(key) for key in to_stop if key not in assigned.tasks)
        return {
            work.task.task_id: work
            for work in map(self.get_attempt_spec, filter(None, states))
            if work.spec_entry.service_revision
            and not (work.spec_entry.singleton or has_data(work.spec_entry.template.container))
        }

    def _mark_assignment_confirmed(self) -> None:
        self._assignment_confirmed.set()
        self._may_start_from_disk.set()

    async def remove_orphans(self, task_ids: Iterable[TaskId]) -> None:
        """Stop and remove orphans whose loss an operator has accepted; others are kept."""
        accepted = self.tasks.orphan_ids & frozenset(task_ids)
        self.tasks.orphan_ids -= accepted
        for task_id in accepted:
            self.tasks.apply_event(task_id, DesiredStateChanged(False))
            self._wake_runner(task_id)

    async def stop_all_containers(self, order_timeout_s: float) -> None:
        """Stop all containers gracefully for a host shutdown; they start again after the boot.

        Call it while `run` runs. No attempt begins afterwards.

        Args:
            order_timeout_s: How long containers wait for their clients and dependents.

        Raises:
            DrayError: Some do not stop, or the state cannot be written to the disk.
        """
        self._is_shutting_down = True
        self.drain_deadline_s = self._clock.monotonic_s() + order_timeout_s
        await stop_all_containers(
            self.tasks,
            lambda state: self.get_attempt_spec(state).spec_entry,
            self._wake_runner,
            order_timeout_s,
        )

    # ---- called by the runners of tasks ----------------------------------------------------------

    def get_attempt_spec(self, state: TaskState) -> AttemptSpec:
        """Return the spec of a task's newest attempt."""
        assert self.cluster_id is not None
        name, node_id = self._settings.node_name, self._settings.node_id
        number = state.container_number
        if self.assigned is not None:
            task = self.assigned.tasks.get(state.task_id)
            if task is not None:
                parts = self.assigned.get_project_parts(task.slot.project)
                entry = self.assigned.get_spec_entry(task)
                version = self.assigned.assignment.version
                return AttemptSpec(
                    self.cluster_id, name, task, entry, parts, number, node_id, version
                )
        return self._departed.get(state.task_id) or make_placeholder_attempt(
            self.cluster_id, name, state.task_id, state.slot, number
        )

    def is_assigned(self, task_id: TaskId) -> bool:
        """Return whether a task is assigned to the node."""
        return self.assigned is None or task_id in self.assigned.tasks

    def is_kept(self, task_id: TaskId) -> bool:
        """Return whether a task is not assigned, but the leader may assign it again."""
        assigned = self.assigned
        is_listed = assigned is not None and task_id in assigned.assignment.kept_task_ids
        return is_listed and not self.is_assigned(task_id)

    def is_startable(self, task_id: TaskId) -> bool:
        """Return whether a kept task's container may run if a user starts it."""
        return self.assigned is not None and task_id in self.assigned.assignment.startable_task_ids

    async def remove_kept_containers(self, volume: str) -> None:
        """Remove kept and abandoned containers that have a volume, or the engine would keep it."""
        for state in tuple(self.tasks.states.values()):
            # The leader forgets a stopped task before this node has kept or removed its container.
            is_wanted = state.is_wanted and self.is_assigned(state.task_id)
            if state.is_kept or (state.is_finished and not is_wanted):
                await self.steps.remove_kept_container(state, volume)
        await self.steps.remove_abandoned_containers(volume)

    async def wait_until_startable(self, task_id: TaskId) -> None:
        """Wait until an attempt of a task may start; its reason says what it is waiting for."""
        while self.assigned is None or task_id not in self.assigned.tasks:
            number = self.tasks.changed.version
            self.tasks.set_wait_reason(task_id, "waits for the configuration of its service")
            await self.tasks.changed.wait(number)
        entry = self.get_attempt_spec(self.tasks.states[task_id]).spec_entry
        needs_leader = entry.is_job or entry.singleton
        gate = self._assignment_confirmed if needs_leader else self._may_start_from_disk
        if not gate.is_set():
            timeout_text = "" if needs_leader else f" up to {self._settings.restart_wait_s:g} s"
            self.tasks.set_wait_reason(task_id, f"waits{timeout_text} for the leader")
            await gate.wait()
        if entry.singleton:
            await self.singletons.wait_for_lease(self.tasks.states[task_id])
        state = self.tasks.states[task_id]
        peers = self.assigned.list_set_services(entry.service)
        dependencies = select_dependencies(
            entry.depends_on, state, self.tasks.group_by_service(), peers
        )
        while True:
            while reason := await self._write_leases.describe_wait(self.get_attempt_spec(state)):
                self.tasks.set_wait_reason(task_id, reason)
                await self._clock.sleep(LEASE_POLL_INTERVAL_S)
            number = self.tasks.changed.version
            reason = describe_dependency_wait(
                dependencies, state, self.tasks.group_by_service(), self.get_attempt_spec
            ) or describe_orphan_conflict(self.assigned, task_id, self.list_slot_tasks(state.slot))
            if self._is_shutting_down:
                reason = "waits for the node to reboot"
            if not reason:
                return
            self.tasks.set_wait_reason(task_id, reason)
            await self.tasks.changed.wait(number)

    def _get_revision(self, task_id: TaskId) -> int:
        """Return the service revision of a task; 0: unknown."""
        task = self.assigned.tasks.get(task_id) if self.assigned else None
        known = task or self.tasks.states.get(task_id)
        return known.service_revision if known else 0

    async def _archive_log(self, container: Container, hidden: tuple[str, ...]) -> None:
        assert container.identity is not None, container
        slot, task_id = container.identity.slot, container.identity.task_id
        is_job = self.tasks.get_restart_rules(task_id).is_job or bool(job_of_run(slot.service))
        await self._log_archiver.save(container, self._get_revision(task_id), hidden, is_job=is_job)

    def create_log_reader(self, query: LogQuery) -> LogReader:
        """Return the reader that serves a log query."""
        assert self.cluster_id is not None
        node = NodeLogs(
            *(self.cluster_id, self._settings.node_name, self.tasks, self._parts.runtime),
            *(self.log_archive, self.log_reader_counts, self._clock),
            *(self.is_assigned, self._get_revision),
        )
        return LogReader(query, node)

    def set_pull_progress(self, reference: str, progress: PullProgress | None) -> None:
        """Record the progress of an image's pull; None: it is over."""
        if progress is None:
            self.pull_progress_by_image.pop(reference, None)
        else:
            self.pull_progress_by_image[reference] = progress

    def on_attempt_ended(self, state: TaskState, event: TaskEvent | None = None) -> None:
        """Determine and report why an attempt ended, while the next one starts."""
        self.tasks.freeze_report(state)
        if self._task_group is not None:
            self._task_group.create_task(
                self._report_exit(state, event), name=f"end of {state.task_id}"
            )

    async def _report_exit(self, state: TaskState, event: TaskEvent | None) -> None:
        reason = state.reason
        if isinstance(event, ContainerExited):
            with self.log_reader_counts.track_reader(state.container_id):  # delays its removal
                reason = format_exit_reason(await self.steps.add_exit_cause(state, event))
        self.tasks.report_exit(state, reason)
        await self._clock.sleep(EXIT_REPORT_HOLD_S)
        self.tasks.unfreeze_report(state)

    def list_running_container_ids(self, service: ServiceKey) -> list[str]:
        """Return the container ids of a service's running tasks on this node."""
        states = self.tasks.group_by_service().get(service, ())
        return [state.container_id for state in states if state.state is AttemptState.RUNNING]

    def list_slot_tasks(self, slot: SlotKey) -> list[TaskState]:
        """Return the tasks of a slot that are on this node."""
        return [state for state in self.tasks.states.values() if state.slot == slot]

    async def authorize_container_start(self, work: AttemptSpec) -> bool:
        """Return whether a container may start now; a singleton's is guarded from then on."""
        state = self.tasks.states[work.task.task_id]
        self._containers.forget_exit(state.container_id)
        if state.attempt == 1 and self._parts.wait_for_dns:  # a restart is no new client
            await self._parts.wait_for_dns()
        await self._holder.hold_before_start(work)
        if self._write_leases.has_stop_signal(work):
            self._update_stop_signals()
        return not work.spec_entry.singleton or await self.singletons.register_with_guard(
            work.task.task_id
        )

    def _update_stop_signals(self) -> None:
        self._write_leases.set_containers(
            (state.container_id, self.get_attempt_spec(state))
            for state in self.tasks.states.values()
            if state.container_id and not state.has_attempt_ended
        )

    def has_stopping_clients(self, work: AttemptSpec) -> bool:
        """Return whether the last task of one of a server's clients is stopping on this node."""
        return self._holder.has_stopping_clients(work, self.get_attempt_spec)

    async def hold_for_successor(self, state: TaskState) -> bool:
        """Make a stopping task's new connections wait, if a successor follows; return whether."""
        work = self.get_attempt_spec(state)
        await self._holder.wait_for_stopping_clients(work, self.get_attempt_spec)
        return await self._holder.hold_before_stop(work, state)

    def has_lease_expired(self, task_id: TaskId) -> bool:
        """Return whether a singleton was killed because its lease expired."""
        return self.singletons.has_lease_expired(task_id)

    async def wait_for_endpoint_withdrawal(self, state: TaskState) -> bool:
        """Publish the changes, and wait until clients have stopped using withdrawn endpoints.

        That is when the change has reached all nodes and cached DNS answers have expired. Without
        another ready endpoint clients keep the old one, so nothing is waited for. Nor is it for a
        task that is still starting: it was stopped because it does not serve, and soon might.

        A backup's pause is waited for too: a frozen container cannot run hooks or handle signals.

        Returns:
            Whether the service has another ready endpoint.
        """
        discovery, service = self._parts.discovery, state.slot.service_key
        self._publish_endpoints()
        states = self.tasks.group_by_service().get(service, ())
        await self.pauses.wait_until_thawed(
            [other.container_id for other in states if other.state is AttemptState.STOPPING]
        )
        if state.ports.apply_to_endpoint(state.health) is Health.STARTING:
            return is_service_ready(discovery.view(), service)
        await wait_for_first(discovery.wait_until_propagated(service), self._wait_until_last(state))
        if not is_service_ready(discovery.view(), service):
            return False
        await self._clock.sleep(_CLIENT_DNS_CACHE_S)
        return True

    async def _wait_until_last(self, state: TaskState) -> None:
        """Return once a task is to be kept, and its service has no ready endpoint left.

        No successor runs beside such a task, so gossip cannot bring news of one.
        """
        while not (
            self.assigned
            and state.task_id in self.assigned.assignment.kept_task_ids
            and not is_service_ready(self._parts.discovery.view(), state.slot.service_key)
        ):
            await self._clock.sleep(_PUBLISH_DEBOUNCE_S)

    def on_process_exited(self, container_id: str, *, may_return: bool) -> None:
        """Publish a container's exit immediately; the engine reports it later.

        Args:
            may_return: It may start again at once, so clients without another endpoint wait for it.
        """
        self._containers.may_restart_by_exited_id[container_id] = may_return
        if may_return:  # for the others, only the exit code shows whether they failed
            self._outage_monitor.record_process_exit(container_id)
        self._publish_endpoints()

    # ---- running ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Adopt running containers, then run all tasks. May be called again after a failure."""
        number = 0
        while self.cluster_id is None:
            number = await self._cluster_joined.wait(number)
        self._runners.clear()
        self.tasks.unfreeze_all_reports()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.tasks.run(), name="store tasks")
            group.create_task(self.singletons.run(), name="singletons")
            group.create_task(self._outage_monitor.run(), name="engine outage")
            damage = self.damaged.run(self.cluster_id, lambda: list(self.tasks.states.values()))
            group.create_task(damage, name="damage")
            stored = group.create_task(self._publish_stored_endpoints(), name="stored endpoints")
            await self._adopt_containers()
            stored.cancel()
            self.has_adopted_containers = True
            self._end_unseen_tasks()
            self._update_stop_signals()
            await self.singletons.claim_running_slots()
            self._task_group = group
            try:
                for task_id, state in self.tasks.states.items():
                    self._start_runner(task_id)
                    if state.has_attempt_ended and state.next_attempt_unix_s:  # while no daemon ran
                        self.on_attempt_ended(state)
                self._containers.start(group)
                group.create_task(self._publish_endpoints_on_change(), name="publication")
                group.create_task(self._unhealthy_tasks.run(), name="unhealthy tasks")
                group.create_task(self._monitor_ports(), name="ports")
                group.create_task(self._follow_namespaces(), name="namespaces")
                group.create_task(self._allow_start_from_disk(), name="restart wait")
                group.create_task(self._make_scale_to_zero().run(), name="sleeping")
                group.create_task(self._holder.run(lambda: self.assigned), name="held connections")
                group.create_task(self.volume_remover.run(self.cluster_id), name="volumes")
                group.create_task(self.replaced.run(self.cluster_id), name="replaced containers")
                group.create_task(self.log_archive.run(), name="log archive")
                await asyncio.get_running_loop().create_future()
            finally:
                self._task_group = None

    async def _monitor_ports(self) -> None:
        parts = self._parts
        monitor = PortMonitor(self.tasks, parts.runtime, parts.port_probe, parts.clock, parts.log)
        await monitor.run(lambda state: self.get_attempt_spec(state).spec_entry)

    async def _follow_namespaces(self) -> None:
        await NamespaceFollowers(
            self.tasks, self.get_attempt_spec, self._wake_runner, self._parts.runtime, self._clock
        ).run()

    def _make_replaced_containers(self) -> ReplacedContainers:
        parts = self._parts
        replaced = ReplacedContainers(
            *(parts.runtime, parts.content_files, parts.disk.path),
            lambda: self.assigned.assignment.replaced_slots if self.assigned else None,
            parts.log,
        )
        parts.runtime.make_way = replaced.make_way
        return replaced

    def _make_unhealthy_task_controller(self) -> UnhealthyTaskController:
        return UnhealthyTaskController(
            self.tasks,
            lambda state: self.get_attempt_spec(state).spec_entry.unavailable_max,
            self._wake_runner,
            self._parts.discovery,
            self._settings.node_id,
            self._clock,
        )

    def _make_scale_to_zero(self) -> ScaleToZeroController:
        parts = self._parts
        return ScaleToZeroController(
            self.tasks,
            lambda task_id: self.get_attempt_spec(self.tasks.states[task_id]).spec_entry.sleeps,
            self._wake_runner,
            parts.network,
            parts.runtime,
            parts.clock,
            parts.log,
        )

    async def _allow_start_from_disk(self) -> None:
        await self._clock.sleep(self._settings.restart_wait_s)
        self._may_start_from_disk.set()

    def _start_runner(self, task_id: TaskId) -> None:
        if self._task_group is None or task_id in self._runners:
            return
        runner = TaskRunner(task_id, self.tasks, self.steps, self, self._clock)
        self._runners[task_id] = runner
        self._task_group.create_task(self._run_task(runner), name=f"task {task_id}")

    async def _run_task(self, runner: TaskRunner) -> None:
        try:
            await runner.run()
        finally:
            self._runners.pop(runner.task_id, None)

    def _wake_runner(self, task_id: TaskId) -> None:
        if task_id in self._runners:
            self._runners[task_id].wake()

    async def _adopt_containers(self) -> None:
        await self._containers.adopt_containers(
            self._parts.network, self._write_leases, is_reboot=self._has_host_rebooted
        )
        self._has_host_rebooted = False
        await self._parts.content_files.prune_other_tasks(frozenset(self.tasks.states))

    def _is_in_transition(self, container_id: str) -> bool:
        return any(
            state.container_id == container_id
            and state.state in (AttemptState.STARTING, AttemptState.STOPPING)
            for state in self.tasks.states.values()
        )

    # ---- publication of endpoints ----------------------------------------------------------------

    async def _publish_endpoints_on_change(self) -> None:
        number = -1
        while True:
            await self.tasks.changed.wait(number)
            await self._clock.sleep(_PUBLISH_DEBOUNCE_S)
            number = self.tasks.changed.version
            self._publish_endpoints()
            states = self.tasks.states.values()
            kept = (s.container_id for s in states if s.is_kept and not s.is_started_by_user)
            self._parts.runtime.set_kept_containers(frozenset(kept), self.replaced.container_ids)

    async def _publish_stored_endpoints(self) -> None:
        """Publish the stored tasks if the engine is slow, so that their connections survive."""
        await self._clock.sleep(ADOPTION_WAIT_S)
        self._publish_endpoints()

    def _publish_endpoints(self) -> None:
        self.endpoints_published.set()
        if self.assigned is None:
            return
        states = tuple(self.tasks.states.values())
        known = {state.container_id for state in states}
        self._containers.may_restart_by_exited_id = {
            ended_id: may_restart
            for ended_id, may_restart in self._containers.may_restart_by_exited_id.items()
            if ended_id in known
        }
        serving = tuple(
            peer_state
            for state in states
            if (peer_state := self._state_for_peers(state)) is not None
        )
        self._publisher.publish(
            self.assigned, states, serving, self._departed.values(), self._holder.stand_ins
        )
        self.tasks.set_publication_errors(self._publisher.errors)

    def _state_for_peers(self, state: TaskState) -> TaskState | None:
        """Return a task as peers see it; None: it has no endpoint."""
        if not self.has_adopted_containers:  # it may have ended while no daemon ran: a last resort
            may_run = has_endpoint(state) and not self._has_host_rebooted
            return replace(state, health=Health.STARTING) if may_run else None
        if not has_endpoint(state):
            return state if is_restarting_soon(state) else None
        if state.container_id not in self._containers.may_restart_by_exited_id:
            is_paused = state.container_id in self.tasks.paused_container_ids
            return replace(state, health=Health.STARTING) if is_paused else state
        will_restart = (
            self._containers.may_restart_by_exited_id[state.container_id]
            and state.state is AttemptState.RUNNING
        )
        return replace(state, health=Health.STARTING) if will_restart else None

    def run_in_background(
        self, step: Coroutine[None, None, TaskEvent | None]
    ) -> asyncio.Task[TaskEvent | None]:
        """Run a step in the background."""
        assert self._task_group is not None, "a task runs"
        return self._task_group.create_task(step, name="ahead")

    @property
    def container_ids(self) -> Mapping[TaskId, str]:
        """The ids of started containers whose attempts have not ended, by task."""
        return {
            state.task_id: state.container_id
            for state in self.tasks.states.values()
            if state.started_unix_s and not state.has_attempt_ended
        }
