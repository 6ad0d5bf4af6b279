"""Derives the container events of `docker compose events` from the changes of tasks."""

from __future__ import annotations

import datetime
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.cli.views.compose.containers import STOPPED_EXIT_CODE
from dray.cli.views.compose.formats import dump_json
from dray.model import TERMINAL_ATTEMPT_STATES, AttemptState, Health

if TYPE_CHECKING:
    from dray.model import AttemptReport
    from dray.names import TaskId
    from dray.views import Task

_CHECKED_STATES: Final = (Health.HEALTHY, Health.UNHEALTHY)


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """What has happened to a container; `action` is Docker's word for it."""

    unix_s: float
    action: str
    task: Task
    exit_code: int | None = None

    def format(self, name: str, *, is_json: bool) -> str:
        """Return Compose's line for it, in the local time zone."""
        moment = datetime.datetime.fromtimestamp(self.unix_s, datetime.UTC).astimezone()
        container_id = self.task.observed.container_id if self.task.observed else ""
        attributes = {} if self.exit_code is None else {"exitCode": str(self.exit_code)}
        attributes |= {"image": self.task.image, "name": name}
        if is_json:
            fields = {"action": self.action, "attributes": attributes, "id": container_id}
            rest = {"service": self.task.slot.service, "time": moment.isoformat()}
            return dump_json(fields | rest | {"type": "container"})
        text = ", ".join(f"{key}={value}" for key, value in attributes.items())
        return f"{moment:%Y-%m-%d %H:%M:%S.%f} container {self.action} {container_id} ({text})\n"


class EventTracker:
    """Remembers the last report of each task."""

    def __init__(self) -> None:
        """Start without tasks."""
        self._reports: dict[TaskId, AttemptReport] = {}

    def observe(self, task: Task, now_s: float, *, is_gone: bool = False) -> list[ContainerEvent]:
        """Return the events since the task was last seen; at first, those that it shows."""
        report = task.observed
        if report is None or not report.started_unix_s:
            return []
        last = self._reports.pop(report.task_id, None)
        if not is_gone:
            self._reports[report.task_id] = report
        events = []
        if last is not None and last.attempt != report.attempt:
            if last.state not in TERMINAL_ATTEMPT_STATES:  # its exit was too brief to be reported
                events.append(ContainerEvent(report.started_unix_s, "die", task))
            last = None
        if last is None:
            events.append(ContainerEvent(report.started_unix_s, "start", task))
        elif report.health is not last.health and report.health in _CHECKED_STATES:
            events.append(
                ContainerEvent(now_s, f"health_status: {report.health.name.lower()}", task)
            )
        has_ended = report.state in TERMINAL_ATTEMPT_STATES
        if (has_ended or is_gone) and (last is None or last.state not in TERMINAL_ATTEMPT_STATES):
            unix_s = report.since_unix_s if has_ended or task.is_replaced else now_s
            if report.state not in (AttemptState.COMPLETED, AttemptState.FAILED):
                events.append(ContainerEvent(unix_s, "stop", task))
            code = STOPPED_EXIT_CODE if report.exit_code is None else report.exit_code
            events.append(ContainerEvent(unix_s, "die", task, code))
        return events
