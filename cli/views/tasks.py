"""The view of slots and their tasks, for `dray ps`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import age, instant, plain_ports, ports_text, word

if TYPE_CHECKING:
    from dray.views import Task

__all__ = ["TasksView", "container_ids", "revision_of"]


@dataclass(frozen=True, slots=True)
class TasksView:
    """Slots and their tasks; `now_s` is the wall clock."""

    tasks: Sequence[Task]
    now_s: float

    def table(self) -> Table:
        """Return one row a slot."""
        return Table(
            (
                *("SLOT", "STATE", "NODE", "REV", "SINCE"),
                *("PORTS", "IMAGE", "ADDRESS", "REASON"),
            ),
            tuple(self._row(task) for task in self.tasks),
            has_notes=True,
            optional=("ADDRESS", "IMAGE", "PORTS", "REV"),
        )

    def _row(self, task: Task) -> tuple[str, ...]:
        slot, observed = task.slot, task.observed
        state = word(task.state)
        if observed is not None and observed.health.name == "STARTING":
            state = f"{state} (starting)"
        return (
            f"{slot.project}/{slot.service}.{slot.slot}",
            state,
            task.node_name,
            str(revision_of(task) or ""),
            age(observed.since_unix_s, self.now_s) if observed else "",
            ports_text(task.ports),
            task.image,
            observed.address if observed else "",
            task.reason or _traffic_text(task),
        )

    def plain(self) -> object:
        """Return one object a slot; its names are kept from version to version."""
        return [self._plain(task) for task in self.tasks]

    def _plain(self, task: Task) -> dict[str, object]:
        observed = task.observed
        return {
            "project": task.slot.project,
            "service": task.slot.service,
            "slot": task.slot.slot,
            "task_id": task.task_id or "",
            "node": task.node_name,
            "state": word(task.state),
            "health": word(observed.health) if observed else "",
            "image": task.image,
            "address": observed.address if observed else "",
            "since": instant(observed.since_unix_s) if observed else "",
            "exit_code": observed.exit_code if observed else None,
            "attempt": observed.attempt if observed else None,
            "reason": task.reason,
            "revision": revision_of(task),
            "ports": plain_ports(task.ports),
            "traffic_percent": task.traffic_percent,
        }


def _traffic_text(task: Task) -> str:
    """Return what of the traffic a task's revision gets, in a canary update."""
    share = task.traffic_percent
    return "" if share is None else f"its revision gets {share} % of the traffic"


def revision_of(task: Task) -> int:
    """Return the newest revision that a task runs; 0: it has none."""
    return task.runs_revision or task.service_revision


def container_ids(tasks: Sequence[Task], *, with_ended: bool) -> list[str]:
    """Return Docker's ids of the containers of tasks: of those that run, or also of the others."""
    reports = [each.observed for each in tasks if each.observed and each.observed.container_id]
    running = ("RUNNING", "STOPPING")
    return [each.container_id for each in reports if with_ended or each.state.name in running]
