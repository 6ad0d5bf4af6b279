"""Serves the node's metrics to Prometheus, the leader and containers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from dray.cluster.metrics import Sample
from dray.cluster.relay_messages import MetricsQuery
from dray.daemon.metrics_server import MetricsServer
from dray.model import RouteRequests
from dray.names import TaskId
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.task import TaskState
from dray.node.daemon.node import Feature, Node
from dray.node.features.monitoring.core import containers
from dray.node.features.monitoring.endpoint import MetricsEndpoints
from dray.node.resources.monitor import HostMonitor
from dray.node.resources.proc_files import read_container_counters
from dray.node.session.calls import fetch_metrics
from dray.node.session.relays import Relay

if TYPE_CHECKING:  # its package would stay in the daemon's memory
    from prometheus_client.registry import Collector

_RouteCounts: TypeAlias = Callable[[], Iterable[RouteRequests]]


def declare_monitoring(node: Node, route_counts: _RouteCounts) -> Feature:
    """Return what the feature contributes to the daemon."""
    server = MetricsServer(partial(_make_metrics, node, route_counts), node.settings.metrics_listen)
    fetch = partial(fetch_metrics, node.session)
    endpoints = MetricsEndpoints(node.agent, node.runtime, fetch, node.clock, node.log)
    return Feature(
        loops={"metrics": endpoints.run},
        relays={"metrics": partial(_serve_metrics, route_counts)},
        start=server.start,
        stop=server.stop,
    )


async def _serve_metrics(counts: _RouteCounts, node: Node, relay: Relay, _: MetricsQuery) -> None:
    def render() -> bytes:
        from dray.daemon.exposition import render_compressed

        return render_compressed(_make_metrics(node, counts))

    await relay.send_in_chunks(await asyncio.to_thread(render))


def _make_metrics(node: Node, route_counts: _RouteCounts) -> Collector:
    from dray.node.features.monitoring.metrics import NodeMetrics

    return NodeMetrics(
        states=lambda: tuple(node.agent.tasks.states.values()),
        faults=node.host.faults.list_faults,
        usage=node.host_monitor.node_usage,
        is_connected=lambda: node.session.connection is not None,
        loops=node.supervisor.statuses,
        counted=node.gossip.counted,
        members=node.gossip.states,
        lateness_s=node.gossip.lateness_s,
        names=node.dns.counts,
        requests=route_counts,
        samples=lambda: read_samples(
            node.agent.tasks.states, node.agent.assigned, node.host_monitor, node.clock.unix_s()
        ),
    )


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
