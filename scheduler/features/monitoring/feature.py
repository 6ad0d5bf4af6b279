"""Answers Prometheus on the leader: the cluster's metrics, those of nodes, and scrape targets."""

from __future__ import annotations

import asyncio
import gzip
import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from dray.cluster.metrics import METRICS_BYTES_MAX, MetricsDocument, Sample
from dray.cluster.relay_messages import MetricsQuery, OpenRelay
from dray.errors import NotFound, PeerMisbehaved, Unavailable
from dray.names import NodeId, TaskId
from dray.scheduler.application.feature import Application
from dray.scheduler.features.alerts.feature import AlertService
from dray.scheduler.features.monitoring.core.cluster_metrics import list_cluster_samples
from dray.scheduler.features.monitoring.core.discovery import (
    TargetGroup,
    check_may_read_metrics,
    list_node_targets,
    list_service_targets,
)
from dray.scheduler.metrics import Metrics
from dray.scheduler.state.core.cluster import ClusterState

if TYPE_CHECKING:  # its package would stay in the daemon's memory
    from prometheus_client.registry import Collector


NODE_TIMEOUT_S: Final = 8.0  # Prometheus waits for 10 s by default
CLUSTER_TIMEOUT_S: Final = 30.0
NODE_SCRAPES_MAX: Final = 32  # at once, so that relays remain for logs and `exec`
_TEXT_FORMAT: Final = "text/plain; version=0.0.4; charset=utf-8"
_PATHS: Final = "/metrics, /nodes/NAME/metrics, /discovery/nodes and /discovery/services"


class MonitoringService:
    """What one scheduler serves to Prometheus. Create it on the event loop."""

    def __init__(self, app: Application, metrics: Metrics, started_unix_s: float) -> None:
        """Serve the state of the cluster, and the scheduler's own `metrics`."""
        self._environment = app.environment
        self._states = app.states
        self._list_problems = app.get(AlertService).list_problems
        self._metrics = metrics
        self._started_unix_s = started_unix_s
        self._loop = asyncio.get_running_loop()
        self._node_scrapes = asyncio.Semaphore(NODE_SCRAPES_MAX)
        self._computing = asyncio.Lock()  # many scrapes must not take the planner's CPU

    def create_collector(self) -> Collector:
        """Return the collector for the scheduler's own port; it is used outside the event loop."""

        def wait_for_samples() -> list[Sample]:
            future = asyncio.run_coroutine_threadsafe(self._list_samples(), self._loop)
            return future.result(CLUSTER_TIMEOUT_S)

        return self._create_collector(wait_for_samples)

    async def read(self, node_id: NodeId, task_id: TaskId, path: str) -> MetricsDocument:
        """Return the document at a path to a task of a node.

        Raises:
            PermissionDenied: The task may not read metrics.
            NotFound: There is no such path or node.
            Unavailable: The node in the path does not respond.
        """
        snapshot = self._environment.mirror.snapshot
        check_may_read_metrics(snapshot, node_id, task_id)
        match path.split("/"):
            case ["", "metrics"]:
                samples = await self._list_samples()
                return MetricsDocument(_TEXT_FORMAT, await asyncio.to_thread(self._render, samples))
            case ["", "nodes", name, "metrics"] if name in snapshot.node_names:
                body = await self._scrape_node(snapshot.node_names[name], name)
                return MetricsDocument(_TEXT_FORMAT, body)
            case ["", "nodes", _, "metrics"]:
                raise NotFound("there is no such node")
            case ["", "discovery", "nodes"]:
                return await self._discover(list_node_targets)
            case ["", "discovery", "services"]:
                return await self._discover(list_service_targets)
            case _:
                raise NotFound(f"the paths are {_PATHS}")

    async def _list_samples(self) -> list[Sample]:
        if not self._environment.is_leader:
            return []
        async with self._computing:
            try:
                await self._states.update_index()
                state = self._states.current()
            except Unavailable:  # the mirror resyncs; the scheduler's own metrics are still true
                return []
            compute = partial(list_cluster_samples, problems=self._list_problems(state.snapshot))
            return await self._states.run_in_thread_if_large(state, compute)

    def _create_collector(self, list_samples: Callable[[], Iterable[Sample]]) -> Collector:
        from dray.scheduler.features.monitoring.exposition import MetricsCollector

        return MetricsCollector(self._metrics, self._started_unix_s, list_samples)

    def _render(self, samples: list[Sample]) -> bytes:
        from dray.daemon.exposition import render_compressed

        return render_compressed(self._create_collector(lambda: samples))

    async def _discover(
        self, list_targets: Callable[[ClusterState], list[TargetGroup]]
    ) -> MetricsDocument:
        def encode(state: ClusterState) -> bytes:
            return gzip.compress(json.dumps(list_targets(state)).encode(), compresslevel=1)

        async with self._computing:
            await self._states.update_index()
            state = self._states.current()
            if state.leader_state is None:  # an empty list would make Prometheus drop its targets
                raise Unavailable("the leader is starting")
            body = await self._states.run_in_thread_if_large(state, encode)
        return MetricsDocument("application/json", body)

    async def _scrape_node(self, node_id: NodeId, name: str) -> bytes:
        body = bytearray()
        try:
            async with (
                asyncio.timeout(NODE_TIMEOUT_S),
                self._node_scrapes,
                self._environment.relays.open(node_id, OpenRelay(metrics=MetricsQuery())) as relay,
            ):
                async for piece in relay.output():
                    if not isinstance(piece, bytes) or len(body) + len(piece) > METRICS_BYTES_MAX:
                        raise PeerMisbehaved(f"node {name} sent an unexpected response")
                    body += piece
        except TimeoutError:
            raise Unavailable(f"node {name} did not respond within {NODE_TIMEOUT_S:g} s") from None
        return bytes(body)
