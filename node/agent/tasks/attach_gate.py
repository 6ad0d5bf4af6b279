"""Holds back the container of an attached run until its client is connected."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Final

from dray.clock import Clock
from dray.errors import FailedPrecondition
from dray.names import TaskId
from dray.node.agent.core.stop_gate import REASON_BY_CAUSE, StopCause
from dray.node.agent.core.task_events import ContainerExited, StepFailed, StepRejected
from dray.node.runtime.core.exits import KILLED_EXIT_CODE
from dray.node.runtime.interface import RefusalKind, Refused
from dray.node.system.signals import wait_at_most

ATTACH_TIMEOUT_S: Final = 60.0
WAIT_STEP_S: Final = 2.0  # a start cannot be interrupted, so a stop may be late by this much


@dataclass(slots=True)
class AttachedClient:
    """The client of one task.

    Attributes:
        connected: Set once it gets the container's output.
        is_lost: It went away before the end of its input.
    """

    deadline_at_s: float
    is_claimed: bool = False
    connected: asyncio.Event = field(default_factory=asyncio.Event)
    is_lost: bool = False


class AttachGate:
    """The clients of a node's attached runs; they do not outlive the daemon."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._clients: defaultdict[TaskId, AttachedClient] = defaultdict(
            lambda: AttachedClient(clock.monotonic_s() + ATTACH_TIMEOUT_S)
        )

    def claim(self, task_id: TaskId) -> AttachedClient:
        """Make the caller a task's only client.

        Raises:
            FailedPrecondition: It has had one.
        """
        client = self._clients[task_id]
        if client.is_claimed:
            raise FailedPrecondition("another client has attached to this run")
        client.is_claimed = True
        return client

    def has_client(self, task_id: TaskId) -> bool:
        """Return whether a client has attached to a task through this daemon."""
        return self._clients[task_id].is_claimed

    async def wait_for_client(self, task_id: TaskId) -> StepFailed | StepRejected | None:
        """Wait briefly for a task's client; return why its container cannot start, if so."""
        client = self._clients[task_id]
        if await wait_at_most(client.connected.wait(), WAIT_STEP_S):
            return None
        if self._clock.monotonic_s() < client.deadline_at_s:
            return StepFailed("waits for its client to attach", 0.0)
        text = f"no client attached within {ATTACH_TIMEOUT_S:g} s"
        return StepRejected(Refused(RefusalKind.OTHER, text))

    def correct_exit(self, task_id: TaskId, exited: ContainerExited) -> ContainerExited:
        """Turn an exit into a failure if the container's input was cut off."""
        if task_id not in self._clients or not self._clients[task_id].is_lost:
            return exited
        reason = REASON_BY_CAUSE[StopCause.DETACHED]
        return replace(exited, exit_code=exited.exit_code or KILLED_EXIT_CODE, error=reason)

    def forget_task(self, task_id: TaskId) -> None:
        """Drop the client of a task that has left the node."""
        self._clients.pop(task_id, None)
