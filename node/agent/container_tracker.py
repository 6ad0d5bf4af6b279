"""Keeps the states of tasks in line with the containers that the engine has."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, DrayError, Unavailable
from dray.model import (
    AttemptState,
    Health,
)
from dray.names import ClusterId, TaskId
from dray.node.agent.core.adoption import (
    adopt_task,
    explain_foreign_container,
    find_newest_containers,
    is_from_later_attempt,
    rebase_monotonic_times,
)
from dray.node.agent.core.assignment import (
    AssignedTasks,
)
from dray.node.agent.core.task import TaskState
from dray.node.agent.core.task_events import (
    HealthObserved,
)
from dray.node.agent.tasks.damaged_containers import DamagedContainers
from dray.node.agent.tasks.engine_outage import EngineOutageMonitor
from dray.node.agent.tasks.replaced_containers import ReplacedContainers
from dray.node.agent.tasks.task_steps import TaskStepExecutor
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.agent.tasks.write_leases import (
    WriteLeaseGate,
)
from dray.node.interfaces import NodeNetwork
from dray.node.runtime.interface import (
    Container,
    ContainerState,
    Runtime,
    RuntimeEvent,
    RuntimeEventKind,
)
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.capture import PauseRegistry
from dray.utils.backoff import Backoff

RESYNC_INTERVAL_S: Final = 30.0  # the engine's list is compared with ours: an event may be lost
ENGINE_RETRY_INTERVAL_S: Final = 0.5
INSPECT_TIMEOUT_S: Final = 10.0
HEALTH_RECHECK_INTERVAL_S: Final = 1.0  # while a backup's pause explains failed checks
_ADOPTION_BACKOFF: Final = Backoff(first_s=0.2, max_s=5.0)


class TaskOwner(Protocol):
    """What the tracker needs from the agent."""

    tasks: TaskTable
    steps: TaskStepExecutor
    pauses: PauseRegistry
    damaged: DamagedContainers
    replaced: ReplacedContainers
    assigned: AssignedTasks | None
    cluster_id: ClusterId | None

    def is_assigned(self, task_id: TaskId) -> bool:
        """Return whether a task is assigned to the node."""
        ...

    def has_lease_expired(self, task_id: TaskId) -> bool:
        """Return whether a singleton was killed because its lease expired."""
        ...


class ContainerTracker:
    """Adopts the containers when the daemon starts, and then follows the engine's events."""

    def __init__(
        self,
        agent: TaskOwner,
        runtime: Runtime,
        outage_monitor: EngineOutageMonitor,
        wake_runner: Callable[[TaskId], None],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Call `adopt_containers` first, and then `start`."""
        self._agent = agent
        self._tasks = agent.tasks
        self._runtime = runtime
        self._outage_monitor = outage_monitor
        self._wake_runner = wake_runner
        self._clock = clock
        self._log = log
        self._excused_container_ids: set[str] = set()  # unhealthy only because of a pause
        self._container_excused = ChangeSignal()
        self._ignored_container_ids: set[str] = set()  # containers of no task, each logged once
        # Whether each exited container may restart at once; the engine may not know of its exit.
        self.may_restart_by_exited_id: dict[str, bool] = {}

    def start(self, group: asyncio.TaskGroup) -> None:
        """Follow the engine until the group is cancelled."""
        group.create_task(self._follow_engine_events(), name="events")
        group.create_task(self._resync_periodically(), name="resync")
        group.create_task(self._recheck_excused_containers(), name="excused health")

    async def adopt_containers(
        self, network: NodeNetwork, write_leases: WriteLeaseGate, *, is_reboot: bool
    ) -> None:
        """Bring the tasks' states up to date with the engine's containers."""
        assert self._agent.cluster_id is not None
        if self._agent.damaged.is_list_lost:
            current = frozenset(state.container_id for state in self._tasks.states.values())
            listed = await self._call_with_retry(
                partial(self._runtime.list_containers, but=current)
            )
            await self._agent.damaged.replace_lost_list(
                item for item in self._filter_task_containers(listed) if not item.is_alive
            )
        running = await self._call_with_retry(self._runtime.list_running_health)
        unchanged = self._list_unchanged_container_ids(running)
        abandoned_ids = self._agent.damaged.abandoned_ids
        others = partial(self._runtime.list_containers, but=unchanged | abandoned_ids)
        newest = find_newest_containers(
            self._filter_task_containers(await self._call_with_retry(others)), self._tasks.states
        )
        fenced_ids = await write_leases.filter_stopped(
            [container.container_id for container in newest.values()]
        )
        stopped_ids = {key for key, item in newest.items() if await self._was_stopped(key, item)}
        now, hide_in_check = self._tasks.now(), self._agent.steps.secrets.hide_in_check
        for task_id in {*self._tasks.states, *newest}:
            known = self._tasks.states.get(task_id)
            container = newest.get(task_id)
            if container is not None:
                container = self._excuse_failed_checks(hide_in_check(container), known)
            state: TaskState | None
            is_same = (
                known is not None and known.container_id in unchanged | self._ignored_container_ids
            )
            if known is not None and is_same and not is_from_later_attempt(container, known):
                state = rebase_monotonic_times(known, now)
            else:
                state = adopt_task(
                    known,
                    container,
                    self._tasks.get_restart_rules(task_id),
                    now,
                    is_reboot=is_reboot,
                    has_lapsed=self._agent.has_lease_expired(task_id),
                    is_fenced=container is not None and container.container_id in fenced_ids,
                    is_stopped_by_user=task_id in stopped_ids,
                )
            assert state is not None, task_id
            if known is None:
                self._add_unstored_task(state)
            else:
                self._tasks.replace_state(state)
            if state.state is AttemptState.RUNNING:
                self._outage_monitor.mark_running(state.container_id)
            # The address of a finished task may be its successor's by now.
            if state.address and state.container_id and not state.is_finished:
                await network.adopt_addresses(task_id, state.address, state.address6)
        count = sum(bool(state.container_id) for state in self._tasks.states.values())
        self._log.info("containers adopted", count=count)

    async def _was_stopped(self, task_id: TaskId, container: Container) -> bool:
        """Return whether `docker stop` has ended a task's container while no daemon ran."""
        state = self._tasks.states.get(task_id)
        if state is None or state.state is not AttemptState.RUNNING or container.is_alive:
            return False
        return await self._agent.steps.was_stopped_by_user(state, container)

    def _filter_task_containers(self, containers: Iterable[Container]) -> list[Container]:
        """Return the containers that belong to tasks; log each of the others once."""
        known = {state.container_id for state in self._tasks.states.values()}
        task_containers, replaced_ids = [], self._agent.replaced.container_ids
        for container in containers:
            if container.container_id in replaced_ids:
                continue
            reason = explain_foreign_container(container, known)
            if not reason:
                task_containers.append(container)
            elif container.container_id not in self._ignored_container_ids:
                self._ignored_container_ids.add(container.container_id)
                self._log.warning("container ignored", container=container.name, reason=reason)
        return task_containers

    def _list_unchanged_container_ids(self, running: Mapping[str, Health]) -> frozenset[str]:
        """Return the containers that run with the health that their tasks' states have."""
        return frozenset(
            state.container_id
            for state in self._tasks.states.values()
            if state.state is AttemptState.RUNNING
            and running.get(state.container_id) is state.health
            and state.container_id not in self._tasks.paused_container_ids
        )

    def _add_unstored_task(self, state: TaskState) -> None:
        """Add a task that was not stored; one that is not assigned is an orphan."""
        self._tasks.add(state)
        if self._agent.assigned is None or not self._agent.is_assigned(state.task_id):
            self._tasks.orphan_ids |= {state.task_id}

    async def _call_with_retry[T](self, call: Callable[[ClusterId], Awaitable[T]]) -> T:
        """Call the engine, retrying with backoff while it is unreachable."""
        assert self._agent.cluster_id is not None
        delay_s = _ADOPTION_BACKOFF.first_s
        while True:
            try:
                return await call(self._agent.cluster_id)
            except (Unavailable, DeadlineExceeded) as error:
                self._log.warning("docker is unreachable", error=str(error))
            await self._clock.sleep(delay_s)
            delay_s = _ADOPTION_BACKOFF.step_after_s(delay_s)

    # ---- events of the engine --------------------------------------------------------------------

    async def _follow_engine_events(self) -> None:
        while True:
            try:
                async with self._runtime.events() as events:
                    await self._reconcile_containers()
                    async for event in events:
                        await self._handle_engine_event(event)
                return  # the runtime was closed
            except Unavailable, DeadlineExceeded:
                # The engine is down, which the node reports separately.
                await self._clock.sleep(ENGINE_RETRY_INTERVAL_S)

    async def _handle_engine_event(self, event: RuntimeEvent) -> None:
        try:
            if event.kind is RuntimeEventKind.RECONNECTED:
                await self._reconcile_containers()
            elif (
                event.kind is RuntimeEventKind.STARTED
                and event.container_id in self.may_restart_by_exited_id
            ):
                # A user ran `docker restart`.
                self.forget_exit(event.container_id)
            if event.kind is RuntimeEventKind.STARTED and event.identity is not None:
                self._wake_if_finished(event.identity.task_id)
                if event.container_id in self._agent.replaced.container_ids:
                    self._agent.replaced.request_check()
            elif event.kind is RuntimeEventKind.HEALTH:
                container = await self._inspect_briefly(event.container_id)
                if container is not None:
                    self._apply_container_health(container)
            elif event.kind is RuntimeEventKind.PAUSE_CHANGED:
                container = await self._inspect_briefly(event.container_id)
                is_paused = container is not None and container.state is ContainerState.PAUSED
                self._tasks.set_paused(event.container_id, is_paused=is_paused)
        except Unavailable, DeadlineExceeded:
            return  # RECONNECTED follows, or the periodic resync catches up

    async def _inspect_briefly(self, container_id: str) -> Container | None:
        """Inspect a container, without letting a hung one hold up the events of the others."""
        try:
            async with asyncio.timeout(INSPECT_TIMEOUT_S):
                return await self._runtime.inspect(container_id)
        except TimeoutError as error:
            raise DeadlineExceeded("the Docker Engine does not respond") from error

    def forget_exit(self, container_id: str) -> None:
        """Stop treating a container as exited, because it runs again or is about to."""
        self._outage_monitor.mark_running(container_id)
        if self.may_restart_by_exited_id.pop(container_id, None) is not None:
            self._tasks.changed.notify()

    def _wake_if_finished(self, task_id: TaskId) -> None:
        """Have the runner of an ended task decide about its container, which a user has started."""
        if (state := self._tasks.states.get(task_id)) is not None and state.is_finished:
            self._wake_runner(task_id)

    def _apply_container_health(self, container: Container) -> None:
        if container.identity is None:
            return
        state = self._tasks.states.get(container.identity.task_id)
        container = self._excuse_failed_checks(
            self._agent.steps.secrets.hide_in_check(container), state
        )
        if (
            state is not None
            and state.container_id == container.container_id
            and container.state is ContainerState.RUNNING
            and self._tasks.apply_event(
                state.task_id, HealthObserved(container.health, container.check_failure)
            ).state
            is not state.state
        ):
            self._wake_runner(state.task_id)

    def _excuse_failed_checks(self, container: Container, state: TaskState | None) -> Container:
        """Return a container with its task's health, if its checks were paused or did not run."""
        health = Health.STARTING if state is None or state.health is Health.NONE else state.health
        # The engine lists five checks, so it may list none that ran.
        is_unknown = container.health is Health.STARTING and health is not Health.STARTING
        is_paused = health is not Health.UNHEALTHY and self._agent.pauses.explains_failed_checks(
            container
        )
        if not (is_unknown or is_paused):
            return container
        self._excused_container_ids.add(container.container_id)
        self._container_excused.notify()
        return replace(container, health=health, check_failure="")

    async def _recheck_excused_containers(self) -> None:
        """Poll excused containers: the engine sends no event if their checks go on failing."""
        while True:
            if not self._excused_container_ids:
                await self._container_excused.wait(self._container_excused.version)
            await self._clock.sleep(HEALTH_RECHECK_INTERVAL_S)
            container_ids, self._excused_container_ids = self._excused_container_ids, set()
            for container_id in sorted(container_ids):
                with contextlib.suppress(DrayError):  # the periodic resync catches up
                    container = await self._inspect_briefly(container_id)
                    if container is not None and container.state is ContainerState.RUNNING:
                        self._apply_container_health(container)

    async def _was_restarted(self, container_id: str) -> bool:
        """Return whether a container whose process exited was started again by `docker restart`.

        That the engine lists it as running proves nothing: it may not have handled the exit yet.
        """
        container = None
        with contextlib.suppress(DrayError):  # the next resync asks again
            container = await self._inspect_briefly(container_id)
        return container is not None and any(
            state.container_id == container_id and state.started_unix_s < container.started_unix_s
            for state in self._tasks.states.values()
        )

    async def _reconcile_containers(self) -> None:
        """Update the health of all tasks, and remove containers that were replaced."""
        assert self._agent.cluster_id is not None
        running = await self._runtime.list_running_health(self._agent.cluster_id)
        for container_id in self.may_restart_by_exited_id.keys() & running.keys():
            if await self._was_restarted(container_id):
                self.forget_exit(container_id)
        skipped = self._list_unchanged_container_ids(running) | self._agent.damaged.abandoned_ids
        others = await self._runtime.list_containers(self._agent.cluster_id, but=skipped)
        for container in self._filter_task_containers(others):
            self._apply_container_health(container)
            is_paused = container.state is ContainerState.PAUSED
            self._tasks.set_paused(container.container_id, is_paused=is_paused)
            identity = container.identity
            assert identity is not None, container
            state = self._tasks.states.get(identity.task_id)
            if container.is_alive:
                self._wake_if_finished(identity.task_id)
            # A new container inherits anonymous volumes from the one before it.
            if state and identity.attempt < state.container_number - (not state.container_id):
                self._agent.steps.start_removal(container)

    async def _resync_periodically(self) -> None:
        while True:
            await self._clock.sleep(RESYNC_INTERVAL_S)
            try:
                await self._reconcile_if_drifted()
            except (Unavailable, DeadlineExceeded) as error:
                self._log.warning("docker is unreachable", error=str(error))

    async def _reconcile_if_drifted(self) -> None:
        """Compare the engine's list with the tasks' states; inspect only where they differ."""
        assert self._agent.cluster_id is not None
        before = self._tasks.states.values()
        known = {task.container_id: task for task in before if task.state is AttemptState.RUNNING}
        running = await self._runtime.list_running_health(self._agent.cluster_id)
        for container_id in known.keys() - running.keys():
            # Its runner inspects the container again.
            self._wake_runner(known[container_id].task_id)
        has_drifted = (
            running.keys() - known.keys() - self._ignored_container_ids
            or running.keys()
            & (self.may_restart_by_exited_id.keys() | self._tasks.paused_container_ids)
            or any(
                task.health is not running.get(container_id, task.health)
                for container_id, task in known.items()
            )
        )
        if has_drifted:
            await self._reconcile_containers()
