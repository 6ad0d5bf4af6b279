"""Turns the nodes' measurements into each service's history, and decides when to store it.

The leader follows every measurement in memory. It stores a history once a day, and when the
estimate has changed by more than a part of its margin.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final

from dray.cluster.memory import MIB
from dray.model import JOB_KINDS, NodeCondition, ServiceKey, ServiceSpec
from dray.scheduler.planning.placement.needs import DAY_WEIGHTS, WARM_UP_S, estimate_need
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.usage_records import DailyPeak, UsageRecord

DAY_S: Final = 86_400.0
STALE_AFTER_S: Final = 40 * DAY_S  # a monthly job keeps its history
CPU_AVERAGE_S: Final = 300.0  # the burst of a start is no lasting need
CHANGES_MAX: Final = 100  # per step, which is one transaction
_MEMORY_CHANGE_MIN: Final = (0.05, 8 * MIB)  # a share of the stored estimate, and an amount
_CPU_CHANGE_MIN: Final = (0.3, 100)


@dataclass(slots=True)
class _Sample:
    """The measurements of all tasks of a service at one moment."""

    memory_bytes: int = 0
    cpu_millis: list[int] = field(default_factory=list)
    was_killed: bool = False


class UsageHistory:
    """The histories of all services, during one leader term."""

    def __init__(self) -> None:
        self._records: dict[ServiceKey, UsageRecord] = {}
        self._compared: dict[ServiceKey, UsageRecord] = {}  # and found close to what is stored
        self._cpu_millis: dict[ServiceKey, float] = {}

    def update(
        self, snapshot: Snapshot, observed: ObservedState, now_unix_s: float, elapsed_s: float
    ) -> dict[ServiceKey, UsageRecord | None]:
        """Add the current measurements; return the records to store, and None for those to delete.

        Args:
            elapsed_s: The time that they stand for.
        """
        self._records = {
            key: record
            for key, record in {**snapshot.usage, **self._records}.items()
            if key in snapshot.services and record.days
            if abs(now_unix_s - record.days[0].since_unix_s) < STALE_AFTER_S
        }
        averages, weight = {}, min(1.0, elapsed_s / CPU_AVERAGE_S)
        for key, sample in _collect_samples(snapshot, observed).items():
            mean = sum(sample.cpu_millis) / max(1, len(sample.cpu_millis))
            averages[key] = weight * mean + (1 - weight) * self._cpu_millis.get(key, 0.0)
            peak = DailyPeak(now_unix_s, int(averages[key]), sample.memory_bytes, sample.was_killed)
            record = self._records.get(key, UsageRecord())
            self._records[key] = _add_peak(record, peak, elapsed_s if sample.cpu_millis else 0.0)
        self._cpu_millis = averages
        changes: dict[ServiceKey, UsageRecord | None] = {
            key: record
            for key, record in self._records.items()
            if record is not self._compared.get(key) or key not in snapshot.usage
            if _is_worth_storing(snapshot.services[key].spec, snapshot.usage.get(key), record)
        }
        self._compared = {key: item for key, item in self._records.items() if key not in changes}
        changes |= dict.fromkeys(snapshot.usage.keys() - self._records.keys())
        return dict(islice(changes.items(), CHANGES_MAX))


def _collect_samples(snapshot: Snapshot, observed: ObservedState) -> dict[ServiceKey, _Sample]:
    """Return what ready nodes report; an amount that the node cannot have is ignored."""
    samples: defaultdict[ServiceKey, _Sample] = defaultdict(_Sample)
    for node_id, assignment in snapshot.assignments.items():
        node = observed.nodes.get(node_id)
        if not (node and node.info and node.usage and node.condition is NodeCondition.READY):
            continue
        total_bytes, cpu_max = node.usage.memory_total_bytes, 2 * node.info.capacity.cpu_millis
        kills = {kill.task_id: kill for kill in node.usage.memory_kills}
        for task in assignment.tasks:
            if (key := _find_owner(snapshot, task.slot.service_key)) is None:
                continue
            usage, kill = observed.usage.get(task.task_id), kills.get(task.task_id)
            if usage and 0 <= usage.needed_bytes < total_bytes and 0 <= usage.cpu_millis <= cpu_max:
                sample = samples[key]
                sample.memory_bytes = max(sample.memory_bytes, usage.needed_bytes, 1)
                sample.cpu_millis.append(usage.cpu_millis)
            if kill and 0 <= kill.used_bytes < total_bytes:
                record = snapshot.service_revision(task.slot.service_key, task.service_revision)
                limit = record.spec.task.container.limits.memory_bytes if record else None
                used = min(limit, total_bytes) if limit and kill.is_over_limit else kill.used_bytes
                samples[key].memory_bytes = max(samples[key].memory_bytes, used)
                samples[key].was_killed = True
    return samples


def _find_owner(snapshot: Snapshot, key: ServiceKey) -> ServiceKey | None:
    """Return whose history a task belongs to; a one-off command says nothing about a server."""
    record = snapshot.services.get(key)
    if record is None or record.spec.dray.run is None:
        return key if record else None
    job = snapshot.services.get(key := ServiceKey(key.project, record.spec.dray.run.job))
    return key if job and (job.spec.mode.kind in JOB_KINDS or job.spec.dray.schedule) else None


def _add_peak(record: UsageRecord, peak: DailyPeak, measured_s: float) -> UsageRecord:
    days = record.days
    if days and abs(peak.since_unix_s - days[0].since_unix_s) < DAY_S:
        today, days = days[0], days[1:]
        is_higher = peak.memory_bytes > today.memory_bytes or peak.cpu_millis > today.cpu_millis
        if not (is_higher or peak.was_killed or record.measured_s < WARM_UP_S):
            return record
        peak = replace(
            today,
            cpu_millis=max(today.cpu_millis, peak.cpu_millis),
            memory_bytes=max(today.memory_bytes, peak.memory_bytes),
            was_killed=today.was_killed or peak.was_killed,
        )
    measured_s = min(WARM_UP_S, record.measured_s + measured_s)
    return UsageRecord((peak, *days[: len(DAY_WEIGHTS) - 1]), measured_s)


def _is_worth_storing(spec: ServiceSpec, stored: UsageRecord | None, record: UsageRecord) -> bool:
    if stored == record:
        return False
    if record.days[0].was_killed and not (stored and stored.days and stored.days[0].was_killed):
        return True
    before, after = estimate_need(spec, stored), estimate_need(spec, record)
    if _differs(before.memory_bytes, after.memory_bytes, _MEMORY_CHANGE_MIN):
        return True
    if record.measured_s < WARM_UP_S and len(record.days) == 1:
        return False
    return (
        stored is None
        or stored.measured_s < WARM_UP_S <= record.measured_s
        or [day.since_unix_s for day in stored.days[:1]] != [record.days[0].since_unix_s]
        or _differs(before.peak_bytes, after.peak_bytes, _MEMORY_CHANGE_MIN)
        or _differs(before.cpu_millis, after.cpu_millis, _CPU_CHANGE_MIN)
    )


def _differs(before: int, after: int, change_min: tuple[float, int]) -> bool:
    return abs(after - before) > max(change_min[0] * before, change_min[1])
