"""Runs singleton tasks only while they hold a lease from a manager, and keeps the guard informed.

The guard (`dray.node.guard`) is a separate process that kills a container when its lease expires.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final, Protocol

from dray.clock import Clock
from dray.cluster.node_messages import GRANT_S, GrantClaim, GrantReply, GrantRequest
from dray.daemon.log import Logger
from dray.errors import DrayError, InvalidRequest
from dray.model import AttemptState
from dray.names import TaskId
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.leases import LeaseTable
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.guard.guard import GuardedTask
from dray.node.guard.process import STOP_GRACE_S
from dray.node.runtime.core.exits import signal_number
from dray.node.system.signals import ChangeSignal, wait_at_most

RENEW_INTERVAL_S: Final = 1.0
LAST_RENEWAL_TIMEOUT_S: Final = 1.5
OVERDUE_REMAINING_S: Final = GRANT_S - 2.5  # a healthy leader renews a lease before this is left
LEASE_REMAINING_MIN_S: Final = 4.0  # no container is started on a lease that expires sooner


class SingletonGuard(Protocol):
    """Kills containers at lease expiry; see `dray.node.guard`. Its methods block."""

    def read(self) -> tuple[GuardedTask, ...]:
        """Return the tasks that were last written."""
        ...

    def write(self, tasks: Iterable[GuardedTask]) -> None:
        """Replace the guarded tasks."""
        ...


class NullGuard:
    """Guards nothing: for nodes that run no containers."""

    def read(self) -> tuple[GuardedTask, ...]:
        """Return nothing."""
        return ()

    def write(self, tasks: Iterable[GuardedTask]) -> None:
        """Check that there is nothing to guard."""
        assert not tuple(tasks), "nobody would end them"


class SingletonLeaseManager:
    """A node's singletons.

    Call `load_stored_leases`, then `claim_running_slots` once its containers are known.
    """

    def __init__(
        self,
        tasks: TaskTable,
        guard: SingletonGuard,
        work: Callable[[TaskState], AttemptSpec],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Start without any.

        Args:
            guard: Kills them when their leases expire.
            work: Returns the spec of a task's newest attempt.
            log: Gets a warning when the guard cannot be updated.
        """
        self._tasks = tasks
        self._guard = guard
        self._get_attempt_spec = work
        self._clock = clock
        self._log = log
        self._leases = LeaseTable()
        self._guarded_tasks: dict[TaskId, GuardedTask] = {}
        # Containers that got their stop signal.
        self._signalled_attempts: dict[TaskId, int] = {}
        self._write_lock = asyncio.Lock()
        self._leases_changed = ChangeSignal()  # also sent when a task comes or goes
        self._has_claimed_all_running = False
        self._requested_task_ids: frozenset[TaskId] | None = None
        self._requested_at_s = 0.0

    async def load_stored_leases(self) -> None:
        """Load the leases that the previous daemon left; again if they were renewed before `run`.

        Raises:
            DrayError: The guard's file cannot be read.
        """
        self._guarded_tasks = {
            guarded.task_id: guarded for guarded in await asyncio.to_thread(self._guard.read)
        }
        self._leases.drop_claims(self._guarded_tasks)
        for guarded in self._guarded_tasks.values():
            self._leases.add_claim(guarded.task_id, guarded.slot, guarded.expires_at_s)

    async def claim_running_slots(self) -> None:
        """Claim the slots of all running singletons; those without a lease are stopped now."""
        now_s = self._clock.boottime_s()
        for state in self._tasks.states.values():
            if not state.is_finished and self._get_attempt_spec(state).spec_entry.singleton:
                self._leases.add_claim(state.task_id, state.slot, now_s)
        self._has_claimed_all_running = True
        await self._update_guard()

    async def run(self) -> None:
        """Update the guard on every change, and every second while it has tasks; runs forever.

        This also restarts a guard that was killed, even while there is no leader.
        """
        number = self._leases_changed.version
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RENEW_INTERVAL_S if self._guarded_tasks else None):
                    number = await self._leases_changed.wait(number)
            await self._update_guard()

    # ---- for tasks

    async def wait_for_lease(self, state: TaskState) -> None:
        """Wait until a task has a lease; meanwhile its status gives the reason for waiting."""
        self._leases.add_claim(state.task_id, state.slot)
        self._tasks.changed.notify()
        while self._lease_remaining_s(state.task_id) < LEASE_REMAINING_MIN_S:
            number = self._leases_changed.version
            self._tasks.set_wait_reason(state.task_id, self._describe_lease_wait(state.task_id))
            await self._leases_changed.wait(number)

    async def register_with_guard(self, task_id: TaskId) -> bool:
        """Register a starting container with the guard; return whether it may start."""
        is_registered = await self._update_guard()
        self._leases_changed.notify()  # `run` now has a task to watch
        return is_registered and self._lease_remaining_s(task_id) >= LEASE_REMAINING_MIN_S

    def has_lease_expired(self, task_id: TaskId) -> bool:
        """Return whether the guard has ended a task's container, or is about to."""
        state = self._tasks.states.get(task_id)
        if state is None or task_id not in self._leases.claims:
            return False
        is_signalled = self._signalled_attempts.get(task_id) == state.attempt
        return is_signalled or self._lease_remaining_s(task_id) <= STOP_GRACE_S

    def _describe_lease_wait(self, task_id: TaskId) -> str:
        claim = self._leases.claims.get(task_id)
        other_s = (
            0.0 if claim is None else claim.other_lease_expires_at_s - self._clock.boottime_s()
        )
        if other_s > 0:
            return f"waits: another task of this singleton may still run for {other_s:.0f} s"
        return "waits for a lease from the leader: only one task of a singleton may run"

    def _lease_remaining_s(self, task_id: TaskId) -> float:
        claim = self._leases.claims.get(task_id)
        return 0.0 if claim is None else claim.expires_at_s - self._clock.boottime_s()

    # ---- for the stream to the leader

    def force_lease_request(self) -> None:
        """Request leases immediately: a new leader may not know them."""
        self._requested_task_ids = None

    async def renew_before_exit(self) -> None:
        """Renew the leases once more, so that the next daemon has all of their time to start."""
        held = [task_id for task_id in self._guarded_tasks if self._lease_remaining_s(task_id) > 0]
        until_s, claims = self._clock.boottime_s() + GRANT_S, self._leases.claims
        self.force_lease_request()
        self._tasks.changed.notify()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_RENEWAL_TIMEOUT_S):
                while any(key in claims and claims[key].expires_at_s < until_s for key in held):
                    await self._leases_changed.wait(self._leases_changed.version)
        await self._update_guard()

    async def wait_for_next_request(self) -> GrantRequest:
        """Return the next request when it is due, to be sent at once.

        That is every second while there are singletons, and when one comes or goes.
        """
        while True:
            number = self._tasks.changed.version
            self._drop_finished_claims()
            claimed = frozenset(self._leases.claims)
            now_s = self._clock.boottime_s()
            left_s = self._requested_at_s + RENEW_INTERVAL_S - now_s
            if claimed != self._requested_task_ids or (claimed and left_s <= 0):
                if claimed != self._requested_task_ids:
                    self._leases_changed.notify()
                self._requested_task_ids, self._requested_at_s = claimed, now_s
                return self._leases.build_request(now_s, is_complete=self._has_claimed_all_running)
            await wait_at_most(self._tasks.changed.wait(number), left_s if claimed else None)

    def apply_lease_reply(self, reply: GrantReply) -> None:
        """Apply the leader's reply to a lease request."""
        for task_id, state in self._tasks.states.items():  # it comes too late for these containers
            is_guarded = task_id in self._leases.claims and state.state >= AttemptState.STARTING
            if is_guarded and self._lease_remaining_s(task_id) <= STOP_GRACE_S:
                self._signalled_attempts[task_id] = state.attempt
        self._leases.apply_reply(reply)
        self._leases_changed.notify()

    # ---- for other managers

    async def wait_for_overdue_claims(self) -> list[GrantClaim]:
        """Return the claims whose containers still run, once the leader is late to renew one."""
        while True:
            number = self._leases_changed.version
            held = {
                GrantClaim(task_id, claim.slot, is_held=True): remaining_s
                for task_id, claim in self._leases.claims.items()
                if (remaining_s := self._lease_remaining_s(task_id)) > STOP_GRACE_S
            }
            wait_s = min(held.values()) - OVERDUE_REMAINING_S if held else None
            if wait_s is not None and wait_s <= 0:
                return list(held)
            await wait_at_most(self._leases_changed.wait(number), wait_s)

    def extend_leases(self, task_ids: Iterable[TaskId], until_s: float) -> None:
        """Apply any manager's renewal, except to leases that may have passed to another task."""
        for task_id in task_ids:
            if self._lease_remaining_s(task_id) > STOP_GRACE_S:
                self._leases.extend(task_id, until_s)
        self._leases_changed.notify()

    # ---- internals

    def _drop_finished_claims(self) -> None:
        """Give up the slots of tasks whose containers have ended for good."""
        if self._has_claimed_all_running:
            states = self._tasks.states
            finished = [
                task_id
                for task_id in self._leases.claims
                if task_id not in states or states[task_id].is_finished
            ]
            self._leases.drop_claims(finished)
            for task_id in finished:
                self._signalled_attempts.pop(task_id, None)

    async def _update_guard(self) -> bool:
        """Write all lease deadlines for the guard; return whether that succeeded."""
        async with self._write_lock:
            self._drop_finished_claims()
            before = self._guarded_tasks
            tasks = [self._to_guarded_task(task_id) for task_id in self._leases.claims]
            self._guarded_tasks = {task.task_id: task for task in tasks if task.container_id}
            if not before and not self._guarded_tasks:
                return True
            try:
                await asyncio.to_thread(self._guard.write, tuple(self._guarded_tasks.values()))
            except DrayError as error:  # it keeps the old deadlines, so tasks stop sooner
                self._log.warning("cannot update the singleton guard", error=str(error))
                return False
            return True

    def _to_guarded_task(self, task_id: TaskId) -> GuardedTask:
        claim = self._leases.claims[task_id]
        # The guard exits when all deadlines are long past, so set an expired one to now.
        until_s = max(claim.expires_at_s, self._clock.boottime_s())
        if not self._has_claimed_all_running:  # what the disk says of its container may be older
            return replace(self._guarded_tasks[task_id], expires_at_s=until_s)
        state = self._tasks.states[task_id]
        number = signal_number("TERM")
        with contextlib.suppress(InvalidRequest):  # SIGTERM replaces an unknown signal
            stop_signal = self._get_attempt_spec(state).spec_entry.template.container.stop_signal
            number = signal_number(stop_signal or "TERM")
        return GuardedTask(task_id, claim.slot, until_s, state.container_id, number)
