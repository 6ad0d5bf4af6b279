"""Formats times, sizes, states, ports and capacities for tables and JSON output."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from dray.views.text import (
    CRASH_LOOP_LABEL,
    enum_name,
)
lazy from dray.units import format_size

if TYPE_CHECKING:
    from dray.model import NodeCapacity, NodeCondition, NodeUsage, PublishedPort
    from dray.views import Node, Rollout, Task


FAILING_STATES: Final = frozenset({"FAILED", "UNHEALTHY", "UNKNOWN"})  # names of `SlotState`
# JSON keeps the names on the left; the others, such as `disk_full`, explain themselves.
_LABEL_BY_FAULT: Final = {
    "clock_off": "wrong clock",
    "daemon_late": "overloaded",
    "docker_away": "Docker not responding",
    "live_restore_off": "live-restore off",
    "one_way_link": "one-way link",
    "udp_blocked": "UDP blocked",
}
_AGE_UNITS: Final = ((86_400.0, "d"), (3_600.0, "h"), (60.0, "min"), (1.0, "s"))


def task_state_label(task: Task) -> str:
    """Return the state of a task in one word, for people."""
    if task.is_replaced and task.state.name == "STOPPING":
        return "replaced"
    is_stopped = task.observed is not None and task.observed.is_stopped_by_user
    if is_stopped and task.state.name == "FAILED" and not task.is_replaced:
        return "stopped"
    if task.state.name == "UNHEALTHY" and task.observed is not None and task.observed.is_paused:
        return "paused"
    return CRASH_LOOP_LABEL if task.is_crash_looping else enum_name(task.state)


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


def format_condition(condition: NodeCondition) -> str:
    """Return a node's condition for users; JSON has its `enum_name`."""
    return "daemon stopped" if condition.name == "AGENT_DOWN" else enum_name(condition)


def format_fault(name: str) -> str:
    """Return a name from `list_faults` for users."""
    return _LABEL_BY_FAULT.get(name, name)


def describe_fault(name: str) -> str:
    """Return a name from `list_faults` in words, for the dashboards, which no script reads."""
    return format_fault(name).replace("_", " ")


def list_faults(node: Node) -> dict[str, str]:
    """Return the messages of a node's faults, by their names."""
    faults = {enum_name(fault.kind): fault.message for fault in node.faults}
    if node.usage and node.usage.memory_fault and node.condition.name == "READY":
        faults["memory_pressure"] = node.usage.memory_fault
    return faults


def is_connected(node: Node) -> bool:
    """Return whether the leader has a stream to a node, so that its reports are current."""
    return node.condition.name in ("READY", "ISOLATED")


def get_current_usage(node: Node) -> NodeUsage | None:
    """Return what everything on a host uses; None instead of the last report of a lost node."""
    return node.usage if is_connected(node) else None


def format_used_cpu_and_memory(node: Node) -> tuple[str, str]:
    """Format what everything on a host uses."""
    if (usage := get_current_usage(node)) is None:
        return "unknown", "unknown"
    return format_cpu_millis(usage.cpu_millis), format_size(usage.memory_bytes)


def format_reserved(node: Node) -> str:
    """Format what a node's tasks reserve: "1.5 CPU, 2.0 GiB", or "none"."""
    reserved = node.reserved
    if reserved is None or not (reserved.cpu_millis or reserved.memory_bytes):
        return "none"
    return f"{format_cpu_millis(reserved.cpu_millis)} CPU, {format_size(reserved.memory_bytes)}"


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


def ports_to_json(ports: Iterable[PublishedPort]) -> list[dict[str, object]]:
    """Return published ports as JSON values."""
    return [
        {
            "published": port.published,
            "target": port.target,
            "protocol": enum_name(port.protocol),
            "mode": enum_name(port.mode),
            "host_ip": port.host_ip,
            **({"target_end": port.target_end} if port.target_end else {}),
        }
        for port in ports
    ]
