"""Drives one task's state machine: executes its command, feeds back the result, and repeats."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final, Protocol

from dray.clock import Clock
from dray.daemon.tasks import convert_foreign_cancellation
from dray.errors import DrayError, InternalError
from dray.model import AttemptState, has_data
from dray.names import TaskId
from dray.node.agent.core.anonymous_volumes import list_pinned_volumes
from dray.node.agent.core.compose_names import follows_engine_commands
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.core.task import Command, CommandKind, TaskState, next_command
from dray.node.agent.core.task_events import (
    DesiredStateChanged,
    StartDeadlineExceeded,
    StartedByUser,
    StepFailed,
    StepRejected,
    TaskEvent,
    WaitElapsed,
)
from dray.node.agent.tasks.task_steps import RIVAL_POLL_INTERVAL_S, TaskStepExecutor
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.runtime.interface import PullProgress, RefusalKind, Refused

_INTERRUPTIBLE_COMMANDS: Final = frozenset(
    {CommandKind.WAIT, CommandKind.PULL, CommandKind.WAIT_FOR_EXIT}
)
"""Commands that are cancelled when the task is to stop.

Creating and starting a container are not: a cancelled call leaves open whether it took effect.
"""
_COMMANDS_WITH_LIVE_CONTAINER: Final = frozenset({CommandKind.CREATE, CommandKind.START})
"""Commands that may be repeated while their container runs: the disk is behind the engine."""


class TaskContext(Protocol):
    """What a task's runner needs to know of the node."""

    def get_attempt_spec(self, state: TaskState) -> AttemptSpec:
        """Return the spec of the task's newest attempt."""
        ...

    def is_assigned(self, task_id: TaskId) -> bool:
        """Return whether the task is assigned to the node."""
        ...

    def is_kept(self, task_id: TaskId) -> bool:
        """Return whether the leader may assign the task again, so that its container must stay."""
        ...

    def is_startable(self, task_id: TaskId) -> bool:
        """Return whether a kept task's container may run if a user starts it."""
        ...

    async def wait_until_startable(self, task_id: TaskId) -> None:
        """Wait until an attempt of the task may start: leader known, dependencies met."""
        ...

    def on_attempt_ended(self, state: TaskState, event: TaskEvent) -> None:
        """Handle the end of an attempt by this event, when another attempt follows."""
        ...

    def set_pull_progress(self, reference: str, progress: PullProgress | None) -> None:
        """Record the progress of an image's pull; None: it is over."""
        ...


class TaskRunner:
    """Runs one task until the node forgets it."""

    def __init__(
        self,
        task_id: TaskId,
        tasks: TaskTable,
        steps: TaskStepExecutor,
        context: TaskContext,
        clock: Clock,
    ) -> None:
        """Make a runner of a task that is in the table."""
        self.task_id = task_id
        self._tasks = tasks
        self._steps = steps
        self._context = context
        self._clock = clock
        self._interrupt_scope: asyncio.Timeout | None = None
        self._is_woken = False  # since the state was last read

    def wake(self) -> None:
        """Make the runner reread the task's state after an external change."""
        self._is_woken = True
        if self._interrupt_scope is not None and not self._interrupt_scope.expired():
            self._interrupt_scope.reschedule(asyncio.get_running_loop().time())

    async def run(self) -> None:
        """Execute commands until the task is removed from the table."""
        while (state := self._tasks.states.get(self.task_id)) is not None:
            current, self._is_woken = next_command(state), False
            if current.kind is CommandKind.NONE:
                if await self._wait_or_remove_finished_task(state):
                    return
                continue
            event = await self._execute(current, state)
            if current.kind in _COMMANDS_WITH_LIVE_CONTAINER and isinstance(event, StepRejected):
                event = await self._stop_rejected_container(event, state)
            if event is not None and self.task_id in self._tasks.states:
                after = self._tasks.apply_event(self.task_id, event)
                if after.next_attempt_unix_s and not state.has_attempt_ended:
                    self._context.on_attempt_ended(after, event)

    async def _execute(self, current: Command, state: TaskState) -> TaskEvent | None:
        """Execute a command and return the resulting event; None: `wake` interrupted it."""
        try:
            with convert_foreign_cancellation():  # the leader may change while a secret is fetched
                if current.kind in _INTERRUPTIBLE_COMMANDS:
                    return await self._execute_interruptible(current, state)
                return await self._execute_with_deadline(current, state)
        except InternalError:
            raise
        except DrayError as error:
            if error.retryable:
                return StepFailed(str(error))
            return StepRejected(Refused(RefusalKind.OTHER, str(error)))

    async def _stop_rejected_container(self, event: StepRejected, state: TaskState) -> TaskEvent:
        """Stop any container of a refused attempt, then return the refusal."""
        if not event.refused.retryable:
            try:
                decision = decide_stop(StopCause.REJECTED, event.refused.message)
                await self._steps.stop(self._context.get_attempt_spec(state), state, decision)
            except InternalError:
                raise
            except DrayError as error:
                return StepFailed(str(error))
        return event

    async def _execute_interruptible(self, current: Command, state: TaskState) -> TaskEvent | None:
        try:
            async with asyncio.timeout(None) as self._interrupt_scope:
                await self._wait_until_due(current)
                return await self._run_step(current.kind, state)
        except TimeoutError:
            return None
        finally:
            self._interrupt_scope = None

    async def _execute_with_deadline(self, current: Command, state: TaskState) -> TaskEvent | None:
        if not await self._wait_unless_woken(current):
            return None
        if current.kind is CommandKind.STOP:
            work = self._context.get_attempt_spec(state)
            return await self._steps.stop(work, state, state.stop_decision)
        assert current.deadline_at_s is not None, state
        remaining_s = current.deadline_at_s - self._clock.monotonic_s()
        try:
            async with asyncio.timeout(max(remaining_s, 0.0)):
                return await self._run_step(current.kind, state)
        except TimeoutError:
            return StartDeadlineExceeded()

    async def _wait_unless_woken(self, current: Command) -> bool:
        """Wait until the command is due; return False if `wake` interrupted the wait."""
        try:
            async with asyncio.timeout(None) as self._interrupt_scope:
                await self._wait_until_due(current)
                return True
        except TimeoutError:
            return False
        finally:
            self._interrupt_scope = None

    async def _wait_until_due(self, current: Command) -> None:
        """Wait until the command is due."""
        remaining_s = current.not_before_at_s - self._clock.monotonic_s()
        if remaining_s > 0:
            await self._clock.sleep(remaining_s)

    async def _run_step(self, kind: CommandKind, state: TaskState) -> TaskEvent | None:
        work = self._context.get_attempt_spec(state)
        match kind:
            case CommandKind.WAIT:
                is_to_start = state.is_wanted and not state.is_started_by_user
                if state.state is AttemptState.PENDING and is_to_start:
                    await self._context.wait_until_startable(self.task_id)
                return WaitElapsed()
            case CommandKind.PULL:
                return await self._pull_image(work, state)
            case CommandKind.CREATE:
                if not state.container_id:
                    await self._tasks.flush()  # the container's number, before it exists
                return await self._steps.create(work, state)
            case CommandKind.START:
                if state.is_wanted and await self._has_running_predecessor(work):
                    reason = "waits for its previous container to stop"
                    return StepFailed(reason, RIVAL_POLL_INTERVAL_S)
                if state.earlier_start_unix_s:
                    await self._tasks.flush()  # or the next daemon could not tell its runs apart
                return await self._steps.start(work, state)
            case CommandKind.WAIT_FOR_EXIT:
                return await self._steps.wait_for_exit(work, state)
            case CommandKind.STOP | CommandKind.NONE:
                raise AssertionError(kind)

    async def _has_running_predecessor(self, work: AttemptSpec) -> bool:
        """Return whether an ended task of the slot still has a container on the same files.

        The leader takes that task for stopped, but `docker start` or `docker restart` may have
        started its container again.
        """
        if not _writes_lasting_files(work):
            return False
        states = self._tasks.states.values()
        for other in [s for s in states if s.slot == work.task.slot and s.is_finished]:
            if await self._steps.is_running(self._context.get_attempt_spec(other), other):
                return True
        return False

    async def _pull_image(self, work: AttemptSpec, state: TaskState) -> TaskEvent:
        reference = work.spec_entry.template.container.image.reference

        def note(progress: PullProgress) -> None:
            self._context.set_pull_progress(reference, progress)

        try:
            return await self._steps.pull(work, state, note)
        finally:
            self._context.set_pull_progress(reference, None)

    async def _wait_or_remove_finished_task(self, state: TaskState) -> bool:
        """Wait for a change of an ended task; remove it if no longer listed, and return whether."""
        context, task_id = self._context, self.task_id
        work = context.get_attempt_spec(state)
        if state.is_kept and context.is_assigned(task_id) and work.task.service_revision:
            self._tasks.resume(task_id, work.task.service_revision)
            self._tasks.apply_event(task_id, DesiredStateChanged(not work.task.stop))
            return False
        is_listed = context.is_assigned(task_id) or task_id in self._tasks.orphan_ids
        is_kept, is_started = context.is_kept(task_id), False
        try:
            if work.task.stop if is_listed else not is_kept:
                await self._kill_if_started_again(work, state)
            if is_listed:
                if state.is_stopped_by_user:  # as in Docker, its ports in host mode are free
                    await self._steps.keep_task(work, state, may_run=True)
                await self._wait_or_follow_start(work, state)
                return False
            await self._tasks.flush()
            if is_kept and context.is_startable(task_id):
                is_started = state.is_started_by_user or await self._steps.is_running(work, state)
                await self._steps.keep_task(work, state, may_run=True)
            else:
                await (self._steps.keep_task if is_kept else self._steps.clean_up_task)(work, state)
        except InternalError:
            raise
        except DrayError:  # it concerns this task alone, and the node reports what keeps failing
            await self._clock.sleep(1.0)
            return False
        if context.is_assigned(task_id) or context.is_kept(task_id) != is_kept:
            return False  # an assignment has arrived meanwhile
        if is_kept:
            self._tasks.keep(task_id, is_started_by_user=is_started)
            await self._wait_until_woken()
            return False
        self._tasks.remove(task_id)
        return True

    async def _kill_if_started_again(self, work: AttemptSpec, state: TaskState) -> None:
        """Undo a `docker start` or `docker restart` of a writer that was reported as stopped.

        Its successor may be on another node, which cannot see this container.
        """
        is_writer = state.container_id and _writes_lasting_files(work)
        if is_writer and await self._steps.is_running(work, state):
            ended = replace(state, started_unix_s=0.0)  # it has no endpoint to withdraw
            await self._steps.stop(work, ended, decide_stop(StopCause.SUPERSEDED))

    async def _wait_or_follow_start(self, work: AttemptSpec, state: TaskState) -> None:
        """Begin an attempt if a user has started an ended task's container; otherwise wait."""
        may_start = state.is_wanted and follows_engine_commands(work)
        is_running = may_start and await self._steps.is_running(work, state)
        # The engine responds only after a start, and the task may have been dropped by then.
        is_resumed = is_running and self._context.is_assigned(self.task_id)
        if not is_resumed or self._tasks.apply_event(self.task_id, StartedByUser()).is_finished:
            await self._wait_until_woken()

    async def _wait_until_woken(self) -> None:
        if self._is_woken:
            return
        try:
            async with asyncio.timeout(None) as self._interrupt_scope:
                await asyncio.get_running_loop().create_future()
        except TimeoutError:
            return
        finally:
            self._interrupt_scope = None


def _writes_lasting_files(work: AttemptSpec) -> bool:
    """Return whether a task writes to files that its successor gets too."""
    return has_data(work.spec_entry.template.container) or bool(list_pinned_volumes(work))
