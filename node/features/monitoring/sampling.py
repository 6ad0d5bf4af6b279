"""Reads the counters of the node's containers for one scrape."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dray.cluster.metrics import Sample
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.task import TaskState
from dray.node.features.monitoring.core import containers
from dray.node.resources.monitor import HostMonitor
from dray.node.resources.proc_files import read_container_counters

__all__ = ["read_samples"]


def read_samples(
    states: Mapping[TaskId, TaskState],
    assigned: AssignedTasks | None,
    monitor: HostMonitor,
    now_unix_s: float,
) -> Iterator[Sample]:
    """Yield the samples of the host and its tasks. Blocks; it does not call the Docker Engine."""
    tasks = tuple(states.values())  # in one step: the event loop changes the table
    yield from containers.list_restart_samples(tasks)
    if monitor.host_reading is not None:
        yield from containers.list_host_samples(monitor.host_reading)
    if assigned is None:
        return
    for state in tasks:
        task, cgroup = assigned.tasks.get(state.task_id), monitor.get_cgroup(state.container_id)
        if task is None or cgroup is None or state.has_attempt_ended:
            continue
        if (counters := read_container_counters(cgroup)) is not None:
            template, node_id = assigned.get_spec_entry(task).template, assigned.assignment.node_id
            yield from containers.list_container_samples(
                state, template, counters, node_id, now_unix_s
            )
