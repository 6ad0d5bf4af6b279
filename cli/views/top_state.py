"""Accumulates watch updates for `dray top`, and selects the rows that fit the terminal."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from dray.cli.views.tables import Table
from dray.cli.views.text import (
    format_age,
    format_condition,
    format_cpu_millis,
    format_fault,
    format_reserved,
    get_current_usage,
    list_faults,
    task_state_label,
)
from dray.units import format_size
from dray.views import SlotState
from dray.views.text import enum_name, format_number

if TYPE_CHECKING:
    from dray.model import SlotKey
    from dray.views import Node, ObjectChange, Task


NON_TABLE_LINES: Final = 6  # summary, headings and space
TABLE_ROWS_MIN: Final = 2  # of each table, however small the terminal
_BAR_WIDTH: Final = 10
_HEALTHY_STATES: Final = frozenset({SlotState.RUNNING, SlotState.COMPLETED})


class TopState:
    """Nodes and tasks as they are now."""

    def __init__(self) -> None:
        """Start empty."""
        self._nodes: dict[str, Node] = {}
        self._tasks: dict[tuple[SlotKey, str | None], Task] = {}  # an update may run two of a slot

    def apply_changes(self, changes: Iterable[ObjectChange], *, is_reset: bool = False) -> None:
        """Apply changes in order."""
        if is_reset:
            self._nodes.clear()
            self._tasks.clear()
        for change in changes:
            if change.node is not None:
                _upsert_or_delete(
                    self._nodes, change.node.record.node_id, change.node, change.is_deleted
                )
            if change.task is not None:
                key = (change.task.slot, change.task.task_id)
                _upsert_or_delete(self._tasks, key, change.task, change.is_deleted)

    def status_summary_line(self) -> str:
        """Return the cluster in one line."""
        ready = sum(node.condition.name == "READY" for node in self._nodes.values())
        states = Counter(task_state_label(task) for task in self._tasks.values())
        counts = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
        return f"{ready} of {len(self._nodes)} nodes ready · {counts or 'no tasks'}"

    def usage_summary_line(self) -> str:
        """Return the total usage of all nodes that report it, in one line."""
        reports = [(node.info, get_current_usage(node)) for node in self._nodes.values()]
        known = [
            (info.capacity, use) for info, use in reports if info is not None and use is not None
        ]
        cpu = (
            sum(use.cpu_millis for _, use in known),
            sum(capacity.cpu_millis for capacity, _ in known),
        )
        memory = (
            sum(use.memory_bytes for _, use in known),
            sum(capacity.memory_bytes for capacity, _ in known),
        )
        return (
            f"CPU {_usage_bar(*cpu)} {format_cpu_millis(cpu[0])} of {format_cpu_millis(cpu[1])}   "
            f"memory {_usage_bar(*memory)} {format_size(memory[0])} of {format_size(memory[1])}"
        )

    def tables(self, lines: int, now_s: float) -> tuple[Table, Table]:
        """Return nodes and tasks, as many rows as fit.

        Args:
            lines: Height of the terminal.
            now_s: The wall clock.
        """
        rows = max(0, lines - NON_TABLE_LINES)
        nodes = self.nodes_table(max(TABLE_ROWS_MIN, rows // 3, rows - len(self._tasks)))
        return nodes, self.tasks_table(max(TABLE_ROWS_MIN, rows - len(nodes.rows)), now_s)

    def nodes_table(self, rows_max: int) -> Table:
        """Return at most `rows_max` nodes by name, unhealthy ones first."""
        ordered = sorted(
            self._nodes.values(), key=lambda node: (_is_healthy(node), node.record.name)
        )
        return Table(
            ("NODE", "CONDITION", "CPU", "MEMORY", "TASKS", "RESERVED"),
            tuple(_node_row(node) for node in ordered[:rows_max]),
        )

    def tasks_table(self, rows_max: int, now_s: float) -> Table:
        """Return at most `rows_max` tasks: the unhealthy ones, then the busiest."""
        top_tasks = heapq.nsmallest(rows_max, self._tasks.values(), key=self._task_sort_key)
        columns: tuple[str, ...] = ("REPLICA", "STATE", "NODE", "CPU", "MEMORY", "SINCE")
        rows: tuple[tuple[str, ...], ...] = tuple(_task_row(task, now_s) for task in top_tasks)
        if any(task.usage and task.usage.requests_millis for task in top_tasks):
            columns = (*columns, "REQUESTS")
            rows = tuple(
                (*row, _format_request_rate(task))
                for row, task in zip(rows, top_tasks, strict=True)
            )
        return Table(columns, rows)

    def _task_sort_key(self, task: Task) -> tuple[bool, int, SlotKey]:
        used = task.usage.cpu_millis if task.usage is not None else 0
        return (task.state in _HEALTHY_STATES and not task.is_crash_looping, -used, task.slot)


def _used_fraction(used: int, total: int) -> float:
    """Return which part of a whole is used, 0 to 1; 0 when the whole is not known."""
    return min(1.0, used / total) if total else 0.0


def _upsert_or_delete[K, V](objects: dict[K, V], key: K, value: V, is_deleted: bool) -> None:
    if is_deleted:
        objects.pop(key, None)
    else:
        objects[key] = value


def _is_healthy(node: Node) -> bool:
    return node.condition.name == "READY" and not list_faults(node)


def _node_row(node: Node) -> tuple[str, ...]:
    info, usage = node.info, get_current_usage(node)
    faults = "".join(f", {format_fault(name)}" for name in list_faults(node))
    availability = enum_name(node.record.availability)
    aside = "" if availability == "active" else f", {availability}"
    condition = f"{format_condition(node.condition)}{aside}{faults}"
    if info is None or usage is None:
        return (
            node.record.name,
            condition,
            "unknown",
            "unknown",
            str(node.tasks),
            format_reserved(node),
        )
    capacity = info.capacity
    return (
        node.record.name,
        condition,
        f"{_usage_bar(usage.cpu_millis, capacity.cpu_millis)} "
        f"{format_cpu_millis(usage.cpu_millis)}",
        f"{_usage_bar(usage.memory_bytes, capacity.memory_bytes)} "
        f"{format_size(usage.memory_bytes)}",
        str(node.tasks),
        format_reserved(node),
    )


def _usage_bar(used: int, total: int) -> str:
    filled = round(_used_fraction(used, total) * _BAR_WIDTH)
    return "█" * filled + "░" * (_BAR_WIDTH - filled)


def _format_request_rate(task: Task) -> str:
    """Return the rate of requests that the proxies send to a task."""
    millis = task.usage.requests_millis if task.usage else 0
    return f"{format_number(millis / 1000)}/s"


def _task_row(task: Task, now_s: float) -> tuple[str, ...]:
    slot, usage = task.slot, None if task.state is SlotState.UNKNOWN else task.usage
    since = format_age(task.observed.since_unix_s, now_s) if task.observed else ""
    return (
        f"{slot.project}/{slot.service}.{slot.slot}",
        task_state_label(task),
        task.node_name,
        f"{usage.cpu_millis / 10:.1f} %" if usage else "",
        format_size(usage.needed_bytes) if usage else "",
        since,
    )
