"""Computes a node's room: the CPU and memory left after its tasks' needs and its other programs.

Free capacity counts reservations, and decides whether a task may run on a node. Room counts needs
(`needs.py`), and only chooses among those nodes; it is negative on a node that is too full.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final

from dray.scheduler.planning.placement.columns.arrays import NDArray, np
from dray.scheduler.planning.placement.node import PlacementNode, RunningTasks

CPU: Final = 0
MEMORY: Final = 1
LOAD_RESOLUTION: Final = 2**16
_CPU_WEIGHT: Final = 0.25  # a lack of CPU slows tasks down, and a lack of memory kills them
_TASK_COUNT_WEIGHT: Final = 0.15
_TASK_COUNT_HALF: Final = 10  # tasks that make half of that weight


class RoomRule(enum.IntEnum):
    """Which nodes a task accepts, from the strictest rule to the weakest."""

    CPU_AND_MEMORY = 0
    MEMORY = 1
    NO_PRESSURE = 2
    MEMORY_DESPITE_PRESSURE = 3  # the fault outlasts its cause
    ANY = 4


def sum_needs(shares: Iterable[RunningTasks]) -> tuple[int, int]:
    """Return the CPU and the memory that tasks need together."""
    cpu_millis = memory_bytes = 0
    for tasks in shares:
        need = tasks.need
        cpu_millis += tasks.count * need.cpu_millis
        memory_bytes += tasks.count * need.memory_bytes
    return cpu_millis, memory_bytes


def compute_room(
    nodes: Sequence[PlacementNode], capacity: NDArray[np.int64]
) -> NDArray[np.float64]:
    """Return the room of nodes with these rows of capacity: float64[n_nodes, 2]."""
    used = [(*sum_needs(node.running_tasks), *node.host_load[:2]) for node in nodes]
    columns = np.array(used, dtype=np.float64).reshape(len(nodes), 4)
    return capacity[:, :2] - columns[:, :2] - columns[:, 2:]


def score_load(
    cpu_share: NDArray[np.float64],
    memory_share: NDArray[np.float64],
    task_counts: NDArray[np.int64],
) -> NDArray[np.float64]:
    """Return how loaded nodes are, in steps of `LOAD_RESOLUTION`: float64[n_rows].

    The used shares are squared. So the number of tasks decides among nodes with plenty of room,
    which limits what fails with one of them, and memory decides as they fill up.
    """
    cpu = cpu_share * cpu_share
    # CPU beyond the capacity counts little, or it would outweigh memory.
    load = memory_share * memory_share + _CPU_WEIGHT * np.minimum(cpu, 1 + cpu / 100)
    load += _TASK_COUNT_WEIGHT * task_counts / (task_counts + _TASK_COUNT_HALF)
    return load * LOAD_RESOLUTION
