"""Decides which tasks may scrape the cluster, and lists the targets for Prometheus."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, TypedDict

from dray.cluster.ports import METRICS_ENDPOINT_PORT
from dray.errors import PermissionDenied
from dray.model import NetworkMode, ServiceKey, ServiceSpec
from dray.names import NodeId, TaskId
from dray.scheduler.access.core.policy.limits import has_tenant
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import SlotState, Task

_LABEL_PREFIX: Final = "prometheus.io/"
_PORT_PATTERN: Final = re.compile(r"[1-9][0-9]{0,4}")
_PORT_MAX: Final = 65_535
# A container that is unhealthy, or whose node does not report, may still have metrics.
_SCRAPED_STATES: Final = frozenset({SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.UNKNOWN})


class TargetGroup(TypedDict):
    """Addresses to scrape, and the labels that they share."""

    targets: list[str]
    labels: dict[str, str]


def list_node_targets(state: ClusterState) -> list[TargetGroup]:
    """Return a target for each node, also for those that are down: their `up` becomes 0."""
    return [
        TargetGroup(
            targets=[f"127.0.0.1:{METRICS_ENDPOINT_PORT}"],
            labels={"__metrics_path__": f"/nodes/{name}/metrics", "instance": name, "node": name},
        )
        for name in sorted(record.name for record in state.snapshot.nodes.values())
    ]


def list_service_targets(state: ClusterState) -> list[TargetGroup]:
    """Return a target for each running task of the services that ask to be scraped."""
    return [
        group
        for key in sorted(state.snapshot.services)
        for group in _list_task_targets(state, key, state.snapshot.services[key].spec)
    ]


def _list_task_targets(
    state: ClusterState, key: ServiceKey, spec: ServiceSpec
) -> Iterator[TargetGroup]:
    options = {
        name.removeprefix(_LABEL_PREFIX): value
        for name, value in (*spec.task.container.labels, *spec.labels)
        if name.startswith(_LABEL_PREFIX)
    }
    if options.get("scrape", "").lower() != "true" or not (port := _find_port(spec, options)):
        return
    path = options.get("path", "").removeprefix("/") or "metrics"
    for task in state.tasks_of(key):
        if task.state in _SCRAPED_STATES and (address := _find_address(state, spec, task)):
            labels = {
                "__metrics_path__": f"/{path}",
                "__scheme__": "https" if options.get("scheme") == "https" else "http",
                "__meta_dray_task_id": task.task_id or "",
                "project": key.project,
                "service": key.service,
                "slot": str(task.slot.slot),
                "node": task.node_name,
            }
            yield TargetGroup(targets=[f"{address}:{port}"], labels=labels)


def _find_port(spec: ServiceSpec, options: Mapping[str, str]) -> str:
    """Return the label's port, or else the first exposed or published one; empty: it is invalid."""
    declared = [
        *(port.removesuffix("/tcp") for port in spec.task.expose),
        *(str(port.target) for port in spec.ports),
    ]
    port = options.get("port", declared[0] if declared else "80")
    return port if _PORT_PATTERN.fullmatch(port) and int(port) <= _PORT_MAX else ""


def _find_address(state: ClusterState, spec: ServiceSpec, task: Task) -> str:
    if task.observed is None or task.observed.is_asleep or not task.observed.started_unix_s:
        return ""
    if spec.task.network_mode is not NetworkMode.HOST:
        return task.observed.address
    assert state.leader_state is not None  # it has the report
    node = state.leader_state.observed.nodes.get(task.node_id) if task.node_id else None
    return node.info.advertise_address if node is not None and node.info is not None else ""


def check_may_read_metrics(snapshot: Snapshot, node_id: NodeId, task_id: TaskId) -> None:
    """Check a node's claim that it asks for one of its tasks with `x-dray.read_metrics`.

    Raises:
        PermissionDenied: It has no such task, or the task is in a tenant's project.
    """
    assignment = snapshot.assignments.get(node_id)
    tasks = assignment.tasks if assignment is not None else ()
    task = next((task for task in tasks if task.task_id == task_id), None)
    record = (
        snapshot.service_revision(task.slot.service_key, task.service_revision) if task else None
    )
    if record is None or not record.spec.task.container.read_metrics:
        raise PermissionDenied("only a task with x-dray.read_metrics can read metrics")
    if has_tenant(snapshot, record.project):
        raise PermissionDenied(
            f"{record.project} is a tenant's project, and metrics show all projects"
        )
