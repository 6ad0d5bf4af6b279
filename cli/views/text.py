"""Formats times, sizes, states, ports and capacities for tables and JSON output."""

from __future__ import annotations

import datetime
import enum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dray.model import NodeCapacity, PublishedPort
    from dray.views import Rollout, SlotStateCount, Task

__all__ = [
    "CRASH_LOOP_LABEL",
    "capacity_to_json",
    "enum_name",
    "format_age",
    "format_canary_requests",
    "format_cpu_millis",
    "format_ports",
    "format_reserved_cpu_and_memory",
    "format_size",
    "format_slot_counts",
    "format_timestamp",
    "pluralize",
    "ports_to_json",
    "rollout_to_json",
    "task_state_label",
]

CRASH_LOOP_LABEL: Final = "crash-loop"
_BYTE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_AGE_UNITS: Final = ((86_400.0, "d"), (3_600.0, "h"), (60.0, "min"), (1.0, "s"))


def enum_name(value: enum.Enum | None) -> str:
    """Return an enumeration's value as users write it: lower case; empty for None."""
    return "" if value is None else value.name.lower()


def task_state_label(task: Task) -> str:
    """Return the state of a task in one word, for people."""
    if task.is_replaced and task.state.name == "STOPPING":
        return "replaced"
    return CRASH_LOOP_LABEL if task.is_crash_looping else enum_name(task.state)


def format_slot_counts(slots: Sequence[SlotStateCount]) -> str:
    """Return slots by state, "2 running, 1 crash-loop"; empty without any."""
    counts = [(slot.count - slot.crash_looping, enum_name(slot.state)) for slot in slots]
    counts.append((sum(slot.crash_looping for slot in slots), CRASH_LOOP_LABEL))
    return ", ".join(f"{count} {state}" for count, state in counts if count)


def format_timestamp(unix_s: float) -> str:
    """Return a moment as ISO 8601 in UTC, to the millisecond; empty for 0: not known."""
    if not unix_s:
        return ""
    moment = datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_age(unix_s: float, now_s: float) -> str:
    """Return how long ago a moment was, in one unit: "5 s", "3 h"; empty for 0: not known."""
    if not unix_s:
        return ""
    elapsed_s = max(0.0, now_s - unix_s)
    for step_s, unit in _AGE_UNITS:
        if elapsed_s >= step_s:
            return f"{elapsed_s / step_s:.0f} {unit}"
    return "0 s"


def format_size(size: int) -> str:
    """Return a size with three digits at most: "512 MiB"."""
    value, unit = float(size), 0
    while value >= 1000 and unit < len(_BYTE_UNITS) - 1:
        value, unit = value / 1024, unit + 1
    digits = 0 if unit == 0 or value >= 100 else 1
    return f"{value:.{digits}f} {_BYTE_UNITS[unit]}"


def format_cpu_millis(millis: int) -> str:
    """Return thousandths of a CPU as CPUs: "0.5"."""
    return f"{millis / 1000:.3f}".rstrip("0").rstrip(".") or "0"


def format_reserved_cpu_and_memory(
    part: NodeCapacity | None, whole: NodeCapacity | None
) -> tuple[str, str]:
    """Format the reserved CPU and memory: "1.5 of 4", "2.0 GiB of 8.0 GiB"."""
    if whole is None:
        return "unknown", "unknown"
    cpu_millis, memory_bytes = (part.cpu_millis, part.memory_bytes) if part else (0, 0)
    memory = f"{format_size(memory_bytes)} of {format_size(whole.memory_bytes)}"
    return f"{format_cpu_millis(cpu_millis)} of {format_cpu_millis(whole.cpu_millis)}", memory


def format_canary_requests(rollout: Rollout) -> str:
    """Return how many requests to each revision failed, during a canary update."""
    canary = rollout.canary
    if canary is None or not canary.old_requests + canary.new_requests:
        return ""
    return (
        f"failed requests: {canary.new_errors} of {canary.new_requests} with revision "
        f"{rollout.to_revision}, {canary.old_errors} of {canary.old_requests} with revision "
        f"{rollout.from_revision}"
    )


def rollout_to_json(rollout: Rollout | None) -> dict[str, object] | None:
    """Return an update as JSON values; None: there was none."""
    if rollout is None:
        return None
    canary = rollout.canary
    return {
        "state": enum_name(rollout.state),
        "from_revision": rollout.from_revision,
        "to_revision": rollout.to_revision,
        "updated": rollout.updated,
        "total": rollout.total,
        "message": rollout.message,
        "canary": None
        if canary is None
        else {
            "step": canary.step,
            "steps": canary.steps,
            "percent": canary.percent,
            "until": format_timestamp(canary.until_unix_s),
            "is_held": canary.is_held,
            "old": {"requests": canary.old_requests, "errors": canary.old_errors},
            "new": {"requests": canary.new_requests, "errors": canary.new_errors},
        },
    }


def capacity_to_json(capacity: NodeCapacity | None) -> dict[str, object] | None:
    """Return amounts as JSON values; None: unknown."""
    if capacity is None:
        return None
    return {
        "cpu_millis": capacity.cpu_millis,
        "memory_bytes": capacity.memory_bytes,
        "disk_bytes": capacity.disk_bytes,
        "pids": capacity.pids,
        "gpus": len(capacity.gpus),
        "tasks_max": capacity.tasks_max,
    }


def pluralize(number: int, noun: str) -> str:
    """Return a number with its noun: "1 task", "2 tasks"."""
    return f"{number} {noun}{'s' * (number != 1)}"


def format_ports(ports: Iterable[PublishedPort]) -> str:
    """Return published ports as Docker shows them: "8080->80/tcp, 9000-9002->9000-9002/udp"."""
    runs: list[list[PublishedPort]] = []
    for port in ports:
        if runs and _continues_range(runs[-1][-1], port):
            runs[-1].append(port)
        else:
            runs.append([port])
    return ", ".join(map(_format_port_mapping, runs))


def _continues_range(before: PublishedPort, port: PublishedPort) -> bool:
    """Return whether a port continues a contiguous range."""
    return (
        before.published > 0
        and not before.published_end
        and (port.published, port.target) == (before.published + 1, before.target + 1)
        and (port.protocol, port.host_ip) == (before.protocol, before.host_ip)
        and port.mode is before.mode
    )


def _format_port_mapping(ports: Sequence[PublishedPort]) -> str:
    first, last = ports[0], ports[-1]
    published = _format_port_range(first.published, last.published_end or last.published)
    host = f"[{first.host_ip}]" if ":" in first.host_ip else first.host_ip
    where = f"{host}:{published}" if host else published
    return f"{where}->{_format_port_range(first.target, last.target)}/{enum_name(first.protocol)}"


def _format_port_range(first: int, last: int) -> str:
    if not first:
        return "any"  # the node chooses it
    return str(first) if first == last else f"{first}-{last}"


def ports_to_json(ports: Iterable[PublishedPort]) -> list[dict[str, object]]:
    """Return published ports as JSON values."""
    return [
        {
            "published": port.published,
            "target": port.target,
            "protocol": enum_name(port.protocol),
            "mode": enum_name(port.mode),
            "host_ip": port.host_ip,
        }
        for port in ports
    ]
