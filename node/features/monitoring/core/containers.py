"""Computes the metrics of containers, under the names and labels that cAdvisor gives them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from dray.cluster.metrics import MetricSpec, Sample
from dray.images import is_imported, strip_content_tag
from dray.model import NetworkMode, TaskTemplate
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.core.task import TaskState
from dray.node.resources.core.capacity import ContainerCounters, HostReading
from dray.templates.swarm import swarm_service_name

_DEFAULT_CPU_PERIOD_US: Final = 100_000  # the kernel's, which Docker keeps for `cpus:`
_INTERFACE: Final = "eth0"  # a container has one

CONTAINER_LABELS: Final = (
    "id",
    "name",
    "image",
    "project",
    "service",
    "container_label_com_docker_stack_namespace",
    "container_label_com_docker_swarm_service_name",
    "container_label_com_docker_swarm_node_id",
)


def _define(name: str, help_text: str, *labels: str) -> MetricSpec:
    return MetricSpec(f"container_{name}", help_text, (*CONTAINER_LABELS, *labels))


_CPU: Final = _define("cpu_usage_seconds_total", "CPU time used; `cpu` is always `total`.", "cpu")
_CPU_USER: Final = _define("cpu_user_seconds_total", "CPU time used in user mode.")
_CPU_SYSTEM: Final = _define("cpu_system_seconds_total", "CPU time used in the kernel.")
_PERIODS: Final = _define(
    "cpu_cfs_periods_total", "Periods of the CPU limit in which it ran; only with a limit."
)
_THROTTLED_PERIODS: Final = _define(
    "cpu_cfs_throttled_periods_total", "Periods in which it reached its CPU limit."
)
_THROTTLED: Final = _define(
    "cpu_cfs_throttled_seconds_total", "Time for which its CPU limit has held it back."
)
_CPU_QUOTA: Final = _define("spec_cpu_quota", "Its CPU limit, in microseconds per period.")
_CPU_PERIOD: Final = _define("spec_cpu_period", "The period of its CPU limit, in microseconds.")
_MEMORY: Final = _define("memory_usage_bytes", "Memory in use, with all cached files.")
_WORKING_SET: Final = _define(
    "memory_working_set_bytes", "Memory in use, without inactive cached files."
)
_RSS: Final = _define("memory_rss", "Anonymous memory, in bytes.")
_CACHE: Final = _define("memory_cache", "Cached files, in bytes.")
_MEMORY_LIMIT: Final = _define("spec_memory_limit_bytes", "Its memory limit; 0: none.")
_OOM_KILLS: Final = _define(
    "oom_events_total",
    "Number of the container's processes that were killed because memory ran out.",
)
_THREADS: Final = _define("threads", "Threads of all its processes.")
_READ: Final = _define("fs_reads_bytes_total", "Bytes read from all block devices.")
_WRITTEN: Final = _define("fs_writes_bytes_total", "Bytes written to all block devices.")
_RECEIVED: Final = _define(
    "network_receive_bytes_total", "Bytes received; only with a network of its own.", "interface"
)
_SENT: Final = _define(
    "network_transmit_bytes_total", "Bytes sent; only with a network of its own.", "interface"
)
_STARTED: Final = _define("start_time_seconds", "When it started.")
_SEEN: Final = _define("last_seen", "The time of the scrape.")
_RESTARTS: Final = MetricSpec(
    "dray_task_restarts_total",
    "How often a task's container exited and was restarted.",
    ("project", "service", "slot", "task"),
)
_OOM_EXITS: Final = MetricSpec(
    "dray_task_oom_kills_total",
    "How often a task's container exited because it was killed for memory.",
    ("project", "service", "slot", "task"),
)
_CORES: Final = MetricSpec("machine_cpu_cores", "Logical CPUs of the node.")
_HOST_MEMORY: Final = MetricSpec("machine_memory_bytes", "Memory of the node.")
_DISK_SIZE: Final = MetricSpec("dray_node_disk_size_bytes", "Size of Docker's data disk.")

METRICS: Final = (
    *(_CPU, _CPU_USER, _CPU_SYSTEM, _PERIODS, _THROTTLED_PERIODS, _THROTTLED),
    *(_CPU_QUOTA, _CPU_PERIOD, _MEMORY, _WORKING_SET, _RSS, _CACHE, _MEMORY_LIMIT, _OOM_KILLS),
    *(_THREADS, _READ, _WRITTEN, _RECEIVED, _SENT, _STARTED, _SEEN),
    *(_RESTARTS, _OOM_EXITS, _CORES, _HOST_MEMORY, _DISK_SIZE),
)


def list_container_samples(
    task: TaskState,
    template: TaskTemplate,
    counters: ContainerCounters,
    node_id: str,
    now_unix_s: float,
) -> Iterator[Sample]:
    """Yield the samples of a task's running container."""
    slot, limits = task.slot, template.container.limits
    image = template.container.image.reference
    labels = (
        counters.cgroup,
        format_attempt_container_name(task.task_id, slot, task.container_number),
        strip_content_tag(image) if is_imported(image) else image,
        slot.project,
        slot.service,
        slot.project,
        swarm_service_name(slot.project, slot.service),
        node_id,
    )
    values: list[tuple[MetricSpec, float]] = [
        (_CPU_USER, counters.cpu_user_s),
        (_CPU_SYSTEM, counters.cpu_system_s),
        (_MEMORY, counters.memory_bytes),
        (_WORKING_SET, counters.working_set_bytes),
        (_RSS, counters.rss_bytes),
        (_CACHE, counters.cache_bytes),
        (_MEMORY_LIMIT, limits.memory_bytes or 0),
        (_OOM_KILLS, counters.oom_kills),
        (_THREADS, counters.threads),
        (_READ, counters.read_bytes),
        (_WRITTEN, counters.written_bytes),
        (_STARTED, task.started_unix_s),
        (_SEEN, now_unix_s),
    ]
    period_us = limits.cpu_period_us or _DEFAULT_CPU_PERIOD_US
    if (quota_us := limits.cpu_quota_us or (limits.cpu_millis or 0) * period_us // 1000) > 0:
        values += [
            (_CPU_QUOTA, quota_us),
            (_CPU_PERIOD, period_us),
            (_PERIODS, counters.cpu_periods),
            (_THROTTLED_PERIODS, counters.throttled_periods),
            (_THROTTLED, counters.throttled_s),
        ]
    yield from (Sample(metric, labels, value) for metric, value in values)
    yield Sample(_CPU, (*labels, "total"), counters.cpu_s)
    if template.network_mode is NetworkMode.CLUSTER:  # a shared network would be counted twice
        yield Sample(_RECEIVED, (*labels, _INTERFACE), counters.received_bytes)
        yield Sample(_SENT, (*labels, _INTERFACE), counters.sent_bytes)


def list_restart_samples(tasks: Iterable[TaskState]) -> Iterator[Sample]:
    """Yield the restarts and OOM kills of tasks, also of those whose container is down."""
    for task in tasks:
        labels = (task.slot.project, task.slot.service, str(task.slot.slot), task.task_id)
        yield Sample(_RESTARTS, labels, task.restarts_total)
        yield Sample(_OOM_EXITS, labels, task.oom_kills_total)


def list_host_samples(host: HostReading) -> Iterator[Sample]:
    """Yield the size of the host."""
    yield Sample(_CORES, (), host.cpus)
    yield Sample(_HOST_MEMORY, (), host.memory_total_bytes)
    yield Sample(_DISK_SIZE, (), host.engine_disk.total_bytes)
