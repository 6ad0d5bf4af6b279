"""Finds the containers that exit while a command waits, from lists of tasks. Pure.

An exit counts once, and only if it is of an awaited revision and was not known at the start.
A container that disappears without a reported exit code counts as an exit without one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.model import AttemptState, SlotKey
from dray.names import TaskId
from dray.views import SlotState, Task

STOPPED_EXIT_CODE: Final = 143  # 128 + SIGTERM; nodes report no code of what they stop
UNKNOWN_TIMEOUT_S: Final = 60.0  # outlasts an election, or the restart of a node's daemon

_ContainerKey: TypeAlias = "tuple[SlotKey, TaskId | None, int]"


@dataclass(frozen=True, slots=True)
class ContainerExit:
    """The end of one container; `reason` says why `code` is None."""

    slot: SlotKey
    code: int | None
    reason: str = ""

    @property
    def status(self) -> int:
        """The exit status for a command; an unknown result is a failure."""
        return self.code if self.code is not None and 0 <= self.code <= 255 else 1

    def __str__(self) -> str:
        """Return a line for users."""
        name = f"{self.slot.service}.{self.slot.slot}"
        if self.code is None:
            return f"{name} has no exit code: {self.reason}"
        return f"{name} exited with code {self.code}"


class ExitTracker:
    """Tracks the containers of some services."""

    def __init__(self, revisions: Mapping[str, int], earlier: Iterable[Task]) -> None:
        """Track services from these revisions on, except for what has ended in `earlier`."""
        self._revisions = revisions
        self._earlier: dict[_ContainerKey, list[Task]] = {}
        for task in earlier:
            if task.is_replaced or find_exit(task):
                self._earlier.setdefault(_build_key(task), []).append(task)
        self._ended: set[_ContainerKey] = set()
        self._last_seen_s: dict[_ContainerKey, float] = {}

    def observe(self, tasks: Sequence[Task], now_s: float) -> list[ContainerExit]:
        """Return the new exits in a list of all tasks with their history, oldest first."""
        exits: dict[_ContainerKey, ContainerExit] = {}
        present = set()
        for task in sorted(tasks, key=_get_change_time):
            key, report = _build_key(task), task.observed
            if key in self._ended or not (key in self._last_seen_s or self.is_awaited(task)):
                continue
            if not all(_is_later_start(task, other) for other in self._earlier.get(key, ())):
                continue
            if ended := find_exit(task):
                exits[key] = ended
            elif report is not None and report.is_asleep:
                self._last_seen_s.pop(key, None)
            elif report is None or task.state is SlotState.UNKNOWN:
                for other in (other for other in self._last_seen_s if other[:2] == key[:2]):
                    present.add(other)
                    if now_s - self._last_seen_s[other] >= UNKNOWN_TIMEOUT_S:
                        exits[other] = ContainerExit(task.slot, None, task.reason)
            elif report.started_unix_s:
                self._last_seen_s[key] = now_s
                if not task.is_replaced:
                    present.add(key)
        for key in self._last_seen_s.keys() - present - exits.keys():
            exits[key] = ContainerExit(key[0], None, "it was stopped, or lost with its node")
        for key in exits:
            self._last_seen_s.pop(key, None)
        self._ended.update(exits)
        return list(exits.values())

    def is_awaited(self, task: Task) -> bool:
        """Return whether a task runs an awaited revision, and not an old or a restored one."""
        revision = self._revisions.get(task.slot.service)
        return revision is not None and max(task.service_revision, task.runs_revision) >= revision


def find_exit(task: Task) -> ContainerExit | None:
    """Return how a task's container has ended by itself, if it has."""
    report = task.observed
    if task.job_result is not None:
        return ContainerExit(task.slot, task.job_result.exit_code)
    if report is None or report.is_asleep:
        return None
    if report.state is AttemptState.COMPLETED:
        return ContainerExit(task.slot, 0)
    is_refused = report.state is AttemptState.REJECTED and not report.next_attempt_unix_s
    if report.state is AttemptState.FAILED or is_refused:  # a reboot may leave the code 0
        return ContainerExit(task.slot, report.exit_code or None, report.reason)
    return None


def has_ended(task: Task) -> bool:
    """Return whether a task has exited, and is not restarted."""
    is_restarted = task.observed is not None and task.observed.next_attempt_unix_s > 0
    return find_exit(task) is not None and not is_restarted


def _build_key(task: Task) -> _ContainerKey:
    if task.job_result is not None:
        return task.slot, task.job_result.task_id, task.job_result.attempt
    return task.slot, task.task_id, task.observed.attempt if task.observed else 0


def _is_later_start(task: Task, earlier: Task) -> bool:
    """Return whether a kept container has started anew; its attempts then count from 1 again."""
    if task.job_result is not None or task.service_revision <= earlier.service_revision:
        return False
    now, before = task.observed, earlier.observed
    return now is None or before is None or now.started_unix_s != before.started_unix_s


def _get_change_time(task: Task) -> float:
    if task.job_result is not None:
        return task.job_result.ended_unix_s
    return task.observed.since_unix_s if task.observed else 0.0
