"""Turns what nodes and proxies report to the leader into a block for each minute."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from operator import add
from typing import Final, NamedTuple, TypeAlias

from dray.model import DURATIONS_S, NodeCondition, ServiceKey, TaskUsage
from dray.names import NodeId, TaskId
from dray.scheduler.features.history.core.blocks import HOUR_MINUTES, BlockId, encode_block
from dray.scheduler.features.history.core.marks import build_recovery_mark, find_marks
from dray.scheduler.features.history.core.rows import (
    COLUMNS_BY_TABLE,
    DISK,
    REQUESTS,
    USAGE,
    Row,
    RowKey,
    compute_p95_s,
)
from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.traffic import RequestStats, RouteKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Mark

ROWS_MAX: Final = 20_000  # of one minute; routes are dropped first, then services
_UNSTORED_MARKS_S: Final = 3_600.0
_REPORTING_CONDITIONS: Final = (NodeCondition.READY, NodeCondition.ISOLATED)
_NO_USAGE: Final = (0.0,) * len(COLUMNS_BY_TABLE[USAGE])

_Amounts: TypeAlias = Sequence[float]
"""For each column, its metric times the seconds for which it had that value."""


class _Minute(NamedTuple):
    """The samples of one minute since 1970; replaced as a whole, since queries read it."""

    number: int
    amounts: Mapping[RowKey, _Amounts]
    sampled_s: Mapping[RowKey, float]
    marks: tuple[Mark, ...]

    def encode(self) -> tuple[BlockId, bytes]:
        keys = sorted(self.amounts, key=lambda k: (bool(k.subject.route), bool(k.subject.service)))
        minute = self.number % HOUR_MINUTES
        rows = {
            key: {minute: _build_row(key.table, self.amounts[key], self.sampled_s[key])}
            for key in keys[:ROWS_MAX]
        }
        return BlockId.of_minute(self.number), encode_block(rows, self.marks)


class Recorder:
    """Averages the samples of one leader term. What no node reports gets no row: it is a gap."""

    def __init__(self) -> None:
        self._minute: _Minute | None = None
        self._last_snapshot: Snapshot | None = None
        self._last_usage: dict[TaskId, TaskUsage] = {}
        self._ready_nodes: set[NodeId] = set()

    def update(
        self,
        snapshot: Snapshot,
        state: LeaderState,
        requests: Mapping[RouteKey, RequestStats],
        now_unix_s: float,
        elapsed_s: float,
    ) -> tuple[BlockId, bytes] | None:
        """Add a sample; return the block of the minute that has ended, if one has.

        Args:
            requests: Those of the `elapsed_s` since the last sample.
        """
        before, number = self._minute, int((now_unix_s - elapsed_s / 2) // 60)
        minute = before if before and before.number == number else _Minute(number, {}, {}, ())
        amounts, sampled_s = dict(minute.amounts), dict(minute.sampled_s)
        for key, sample in self._measure(snapshot, state, requests, elapsed_s).items():
            _add(amounts, key, sample)
            sampled_s[key] = sampled_s.get(key, 0.0) + elapsed_s
        marks = (
            *minute.marks,
            *self._find_marks(snapshot, now_unix_s),
            *self._find_recoveries(snapshot, state, now_unix_s),
        )
        self._minute = _Minute(number, amounts, sampled_s, marks)
        return before.encode() if before and before is not minute else None

    def encode_open_minute(self) -> dict[BlockId, bytes]:
        """Return the block of the minute that has not ended; any thread may call this."""
        minute = self._minute
        return dict([minute.encode()]) if minute else {}

    def _find_marks(self, snapshot: Snapshot, now_unix_s: float) -> list[Mark]:
        before, self._last_snapshot = self._last_snapshot, snapshot
        if before is not None:
            return find_marks(before, snapshot)
        # The previous leader may not have stored the latest ones; queries drop duplicates.
        marks = find_marks(None, snapshot)
        latest_s = max((max(mark.unix_s, mark.end_unix_s) for mark in marks), default=0.0)
        since_s = min(latest_s, now_unix_s) - _UNSTORED_MARKS_S
        return [mark for mark in marks if max(mark.unix_s, mark.end_unix_s) >= since_s]

    def _find_recoveries(self, snapshot: Snapshot, state: LeaderState, now_s: float) -> list[Mark]:
        """No event says that a node is back if it returns to another leader than it has left."""
        nodes, before = state.observed.nodes, self._ready_nodes
        self._ready_nodes = {
            node_id
            for node_id in nodes.keys() & snapshot.nodes.keys()
            if nodes[node_id].condition is NodeCondition.READY
        }
        names = sorted(snapshot.nodes[node_id].name for node_id in self._ready_nodes - before)
        return [build_recovery_mark(name, now_s) for name in names]

    def _measure(
        self,
        snapshot: Snapshot,
        state: LeaderState,
        requests: Mapping[RouteKey, RequestStats],
        elapsed_s: float,
    ) -> dict[RowKey, _Amounts]:
        nodes = {
            node_id: node
            for node_id, node in state.observed.nodes.items()
            if node.condition in _REPORTING_CONDITIONS and not node.is_catching_up
            if node_id in snapshot.nodes and node_id not in state.silent_nodes
        }
        sample: dict[RowKey, _Amounts] = {}
        for key, amounts in chain(
            self._measure_usage(snapshot, state, nodes, elapsed_s),
            _count_requests(snapshot, nodes, requests),
        ):
            _add(sample, key, amounts)
        return sample

    def _measure_usage(
        self,
        snapshot: Snapshot,
        state: LeaderState,
        nodes: Mapping[NodeId, NodeObservation],
        elapsed_s: float,
    ) -> Iterator[tuple[RowKey, _Amounts]]:
        before, self._last_usage = self._last_usage, {}
        by_service: dict[ServiceKey, _Amounts] = {}
        for node_id, node in nodes.items():
            of_tasks: _Amounts = _NO_USAGE
            assignment = snapshot.assignments.get(node_id)
            for task in assignment.tasks if assignment else ():
                if (usage := state.usage.get(task.task_id)) is not None:
                    self._last_usage[task.task_id] = usage
                    amounts = _measure_task(before.get(task.task_id, usage), usage, elapsed_s)
                    _add(by_service, task.slot.service_key, amounts)
                    of_tasks = list(map(add, of_tasks, amounts, strict=True))
            if (used := node.usage) is not None:
                subject = Subject(node=snapshot.nodes[node_id].name)
                of_host = used.cpu_millis * elapsed_s, used.memory_bytes * elapsed_s
                yield RowKey(USAGE, subject), (*of_host, *of_tasks[len(of_host) :])
                yield RowKey(DISK, subject), (used.disk_bytes * elapsed_s,)
        for service, amounts in by_service.items():
            record = snapshot.services.get(service)
            name = record.spec.dray.run.job if record and record.spec.dray.run else service.service
            for key in _list_keys(snapshot, USAGE, Subject(service.project, name)):
                yield key, amounts


def _measure_task(before: TaskUsage, now: TaskUsage, elapsed_s: float) -> _Amounts:
    return (
        now.cpu_millis * elapsed_s,
        now.needed_bytes * elapsed_s,
        _count_increase(before.block_read_bytes, now.block_read_bytes)
        + _count_increase(before.block_write_bytes, now.block_write_bytes),
        _count_increase(before.network_rx_bytes, now.network_rx_bytes),
        _count_increase(before.network_tx_bytes, now.network_tx_bytes),
    )


def _count_increase(before: int, now: int) -> int:
    """A counter that fell belongs to a restarted container, and may not have begun at zero."""
    return max(0, now - before)


def _count_requests(
    snapshot: Snapshot,
    nodes: Mapping[NodeId, NodeObservation],
    requests: Mapping[RouteKey, RequestStats],
) -> Iterator[tuple[RowKey, _Amounts]]:
    """A route without requests has none only if a proxy that reports could have received them."""
    loaded = {service for node in nodes.values() for service in node.routes or ()}
    quiet = {
        (service, route.url): RequestStats()
        for service in loaded & snapshot.services.keys()
        for route in snapshot.services[service].spec.dray.ingress
        if not route.users  # proxies cannot count the requests of a route with passwords
    }
    for (service, url), stats in {**quiet, **requests}.items():
        histogram = (*stats.duration_buckets, *[0] * len(DURATIONS_S))[: len(DURATIONS_S)]
        for key in _list_keys(snapshot, REQUESTS, Subject(service.project, service.service, url)):
            yield key, (stats.requests, stats.failures, 0, *histogram)


def _list_keys(snapshot: Snapshot, table: str, subject: Subject) -> Iterator[RowKey]:
    """Yield the keys of a subject and of those above it: their peaks are not its parts' sum."""
    if (project := snapshot.projects.get(subject.project)) is not None:
        while subject.project:
            yield RowKey(table, subject, project.created_unix_s)
            subject = subject.parent


def _add[Key](sums: dict[Key, _Amounts], key: Key, amounts: _Amounts) -> None:
    before = sums.get(key)
    sums[key] = amounts if before is None else list(map(add, before, amounts, strict=True))


def _build_row(table: str, amounts: _Amounts, sampled_s: float) -> Row:
    columns = COLUMNS_BY_TABLE[table]
    row = [
        max(0, round(amount / sampled_s / unit))
        for amount, (_, unit) in zip(amounts, columns, strict=False)
    ]
    if table == REQUESTS:
        histogram = [max(0, round(count)) for count in amounts[len(columns) :]]
        row[-1] = math.ceil((compute_p95_s(histogram) or 0) / columns[-1][1])
        row += histogram
    return row
