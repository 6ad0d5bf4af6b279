"""Decides whether a node is out of memory, and measures what it uses outside its tasks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.memory import format_memory, free_memory_min, free_memory_target
from dray.model import MemoryKill, NodeUsage, TaskUsage
from dray.node.resources.core.capacity import HostReading, SystemReserve

SUSTAINED_S: Final = 15.0  # a shorter peak is no fault
RECOVERY_S: Final = 60.0  # with enough memory, until the fault ends
STALL_MILLIS_MAX: Final = 200  # of the time in which some process waits for memory
RECOVERING: Final = "it was short of memory within the last minute"
_CPU_AVERAGE_S: Final = 300.0
# Smaller changes, as a share of the host, are not reported: each makes the leader recompute a row.
_OTHER_MEMORY_STEP: Final = 0.01
_OTHER_CPU_STEP: Final = 0.02


class PressureTracker:
    """Follows a host's readings over time."""

    def __init__(self) -> None:
        self._last = NodeUsage()
        self._last_at_s: float | None = None
        self._other_cpu_millis = 0.0
        self._other_memory_bytes = 0
        self._low_since_s = math.inf
        self._fault_until_s = -math.inf

    def update(
        self,
        usage: NodeUsage,
        host: HostReading,
        reserve: SystemReserve,
        tasks: Sequence[TaskUsage],
        kills: Sequence[MemoryKill],
    ) -> NodeUsage:
        """Return a host's usage with its pressure, and with the usage of its other programs."""
        cpu_millis, memory_bytes = self._measure_others(usage, host, reserve, tasks)
        fault, missing_bytes = self._judge(host, kills)
        self._last_at_s = host.at_s
        self._last = replace(
            usage,
            memory_total_bytes=host.memory_total_bytes,
            other_cpu_millis=cpu_millis,
            other_memory_bytes=memory_bytes,
            memory_fault=fault,
            memory_missing_bytes=missing_bytes,
            memory_kills=tuple(kills),
        )
        return self._last

    def _measure_others(
        self,
        usage: NodeUsage,
        host: HostReading,
        reserve: SystemReserve,
        tasks: Sequence[TaskUsage],
    ) -> tuple[int, int]:
        cpu_millis = max(0, usage.cpu_millis - sum(task.cpu_millis for task in tasks))
        used_bytes = usage.memory_bytes + host.swapped_bytes  # the tasks' usage includes swap too
        memory_bytes = used_bytes - sum(task.needed_bytes for task in tasks)
        before_bytes, self._other_memory_bytes = self._other_memory_bytes, memory_bytes
        if self._last_at_s is not None:
            weight = min(1.0, (host.at_s - self._last_at_s) / _CPU_AVERAGE_S)
            self._other_cpu_millis += weight * (cpu_millis - self._other_cpu_millis)
            # A container that starts or stops may count for the host, but not yet as a task.
            memory_bytes = min(memory_bytes, before_bytes)
        return (
            _ignore_noise(
                self._last.other_cpu_millis,
                round(self._other_cpu_millis) - reserve.cpu_millis,
                _OTHER_CPU_STEP * host.cpus * 1000,
            ),
            _ignore_noise(
                self._last.other_memory_bytes,
                memory_bytes - reserve.memory_bytes,
                _OTHER_MEMORY_STEP * host.memory_total_bytes,
            ),
        )

    def _judge(self, host: HostReading, kills: Sequence[MemoryKill]) -> tuple[str, int]:
        """Return the fault, and the bytes to free."""
        total, available = host.memory_total_bytes, host.memory_available_bytes
        minimum = free_memory_min(total)
        # A container at its own limit stalls too, on a host with plenty of memory.
        is_thrashing = host.memory_pressure_millis > STALL_MILLIS_MAX and available < 2 * minimum
        is_low = available < minimum or is_thrashing
        self._low_since_s = min(self._low_since_s, host.at_s) if is_low else math.inf
        killed = [kill.used_bytes for kill in kills if not kill.is_over_limit]
        if killed:
            fault = "it ran out of memory, and the kernel killed a process of a task"
        elif host.at_s - self._low_since_s >= SUSTAINED_S:
            fault = f"it is low on memory: {format_memory(available)} of "
            fault += f"{format_memory(total)} are available"
        else:
            return RECOVERING if host.at_s < self._fault_until_s else "", 0
        self._fault_until_s = host.at_s + RECOVERY_S
        # What a kill has freed is needed again after the restart.
        left = 0 if killed else min(available, minimum)
        return fault, free_memory_target(total) - left


def _ignore_noise(reported: int, measured: int, step: float) -> int:
    return reported if measured > 0 and abs(measured - reported) < step else max(0, measured)
