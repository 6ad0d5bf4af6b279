"""Tracks the CPU and memory usage of tasks, services, projects and nodes for ten minutes."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from dray.views import SlotState

if TYPE_CHECKING:
    from dray.views import Node, Task


Usage: TypeAlias = tuple[int, int]
"""Thousandths of a CPU, and bytes of memory."""

SAMPLE_INTERVAL_S: Final = 5.0  # as often as schedulers report usage
SAMPLES_MAX: Final = 120  # 2 KB for each object
_BAR_CHARACTERS: Final = "▁▂▃▄▅▆▇█"


def task_key(task: Task) -> str:
    """Return a task's key; its id if it has one, since an update may run two tasks of a slot."""
    slot = task.slot
    return task.task_id or f"{slot.project}/{slot.service}.{slot.slot}"


def service_key(project: str, service: str) -> str:
    """Return a service's key."""
    return f"{project}/{service}"


def node_key(name: str) -> str:
    """Return a node's key, as in event subjects; it cannot collide with a project's name."""
    return f"node {name}"


def current_usage(tasks: Iterable[Task], nodes: Iterable[Node]) -> dict[str, Usage]:
    """Return the current usage by the keys of tasks, services, projects and nodes."""
    usage_by_key: dict[str, Usage] = {}
    for task in tasks:
        usage = task.usage
        if usage is None or task.state is SlotState.UNKNOWN:  # its node no longer reports
            continue
        cpu, memory = use = (usage.cpu_millis, usage.needed_bytes)
        usage_by_key[task_key(task)] = use
        slot = task.slot
        for key in (slot.project, service_key(slot.project, slot.service)):
            before = usage_by_key.get(key, (0, 0))
            usage_by_key[key] = (before[0] + cpu, before[1] + memory)
    for node in nodes:
        if node.usage is not None:
            use = (node.usage.cpu_millis, node.usage.memory_bytes)
            usage_by_key[node_key(node.record.name)] = use
    return usage_by_key


class UsageSamples:
    """The recent usage samples by key; keys that disappear are forgotten."""

    def __init__(self) -> None:
        """Start without samples."""
        self._samples_by_key: dict[str, array[int]] = {}

    def record(self, now: Mapping[str, Usage]) -> None:
        """Take a sample of everything, every `SAMPLE_INTERVAL_S` seconds."""
        samples: dict[str, array[int]] = {}
        for key, use in now.items():
            kept = samples[key] = self._samples_by_key.get(key) or array("q")
            kept.extend(use)
            if len(kept) > 2 * SAMPLES_MAX:
                del kept[:2]
        self._samples_by_key = samples

    def cpu_and_memory_samples(self, key: str) -> tuple[Sequence[int], Sequence[int]]:
        """Return the samples of CPU and of memory, the newest last."""
        kept = self._samples_by_key.get(key, array("q"))
        return kept[::2], kept[1::2]


def sparkline(values: Sequence[int], width: int, whole: int = 0) -> str:
    """Return the last values as bars, the newest last.

    Args:
        values: What to draw, >= 0.
        width: Columns; each is a value.
        whole: What a full bar stands for; 0: the next power of two above the highest value, so
            that a steady line stays between the half and the top.
    """
    shown = values[-width:] if width > 0 else ()
    top = whole or 1 << max(shown, default=0).bit_length()
    last = len(_BAR_CHARACTERS) - 1
    return "".join(_BAR_CHARACTERS[min(last, round(value / top * last))] for value in shown)
