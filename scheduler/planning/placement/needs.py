"""Estimates the CPU and memory that a task needs, from its reservations and its measured history.

A reservation counts as it is unless the service uses more. Without one the need is the recent peak
with a margin, or a guess until the service has been measured for `WARM_UP_S`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dray.cluster.memory import MIB
from dray.model import ResourceReservations, ServiceKey, ServiceSpec
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.usage_records import UsageRecord

GUESSED_CPU_MILLIS: Final = 25
GUESSED_MEMORY_BYTES: Final = 256 * MIB
CPU_MILLIS_MIN: Final = 5
MEMORY_BYTES_MIN: Final = 16 * MIB  # Docker's shim alone takes about 10 MiB
WARM_UP_S: Final = 60.0
MARGIN: Final = 1.15
KILL_FACTOR: Final = 1.25
DAY_WEIGHTS: Final = (1.0, 1.0, 0.95, 0.9, 0.85, 0.8, 0.75, 0.7)
"""Of the daily peaks, the newest first: a weekly peak is remembered, and a single one fades."""


class Need(NamedTuple):
    """What one task counts for on a node.

    Attributes:
        peak_bytes: The measured part of `memory_bytes`, without the margin; 0: there is none.
        is_guess: `memory_bytes` is neither reserved nor measured.
    """

    cpu_millis: int
    memory_bytes: int
    peak_bytes: int = 0
    is_guess: bool = False


def guess_need(reserved: ResourceReservations, limit_bytes: int | None = None) -> Need:
    """Return the need of a task that was never measured; a large limit hints at a large need."""
    guess = GUESSED_MEMORY_BYTES
    if limit_bytes and limit_bytes > 0:
        guess = min(limit_bytes, max(guess, limit_bytes // 2))
    cpu_millis = reserved.cpu_millis or GUESSED_CPU_MILLIS
    return Need(cpu_millis, reserved.memory_bytes or guess, 0, not reserved.memory_bytes)


def estimate_need(spec: ServiceSpec, usage: UsageRecord | None = None) -> Need:
    """Return the need of one task of a service."""
    reserved, limits = spec.task.reservations, spec.task.container.limits
    guess = guess_need(reserved, limits.memory_bytes)
    if usage is None or not usage.days:
        return guess
    peak = wanted = cpu = 0.0
    for weight, day in zip(DAY_WEIGHTS, usage.days, strict=False):
        size, millis = weight * day.memory_bytes, weight * day.cpu_millis
        if size > peak or millis > cpu or day.was_killed:
            peak, cpu = max(peak, size), max(cpu, millis)
            wanted = max(wanted, size * KILL_FACTOR if day.was_killed else size)
    is_warm = usage.measured_s >= WARM_UP_S and peak > 0
    floor = Need(CPU_MILLIS_MIN, MEMORY_BYTES_MIN) if is_warm else guess
    memory_bytes = _add_margin(
        wanted, floor.memory_bytes, reserved.memory_bytes, limits.memory_bytes
    )
    return Need(
        _add_margin(cpu, floor.cpu_millis, reserved.cpu_millis, limits.cpu_millis),
        memory_bytes,
        max(0, min(int(peak), memory_bytes)),
        floor.is_guess and memory_bytes == guess.memory_bytes,
    )


def find_need(snapshot: Snapshot, key: ServiceKey, spec: ServiceSpec) -> Need:
    """Return the need of one task by the stored history; a run has that of its service."""
    run = spec.dray.run
    return estimate_need(spec, snapshot.usage.get(ServiceKey(key.project, run.job) if run else key))


def _add_margin(peak: float, floor: int, reserved: int, limit: int | None) -> int:
    if reserved and peak <= reserved:
        return reserved
    need = max(int(peak * MARGIN), floor)
    return max(reserved, min(need, limit)) if limit and limit > 0 else need
