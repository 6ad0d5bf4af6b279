"""Measures a new leader's CPU time until it has planned with all nodes' reports. Prints JSON.

    python -m benchmarks.scheduler.fleet.leader_change_cost [--nodes 50,500] [--runs 5]

At every size a node runs 40 tasks, of services with 20 replicas. The scheduler is the production
server with all its features, in one thread. Its store is in memory, and its nodes are modelled:
they exchange serialized messages with it, without gRPC or TLS, and reconnect within a second.

Time passes only while the scheduler computes, and jumps while it waits. So it runs as if it had a
core to itself, and periodic work does not grow on a busy machine. It needs no root.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import io
import json
import os
import random
import tempfile
import time
from collections import Counter
from unittest import mock

from benchmarks.scheduler.fleet import scenarios as fleet
from benchmarks.scheduler.fleet.container_counts import IMAGES
from benchmarks.support.provenance import about
from dray.api.v1 import cluster_pb2, node_pb2, spec_pb2
from dray.cluster import node_messages as m
from dray.convert import WIRE_MINOR, to_proto
from dray.convert import node_messages as convert
from dray.daemon.log import LogFormat, configure_logging, get_logger
from dray.model import (
    AttemptReport,
    AttemptState,
    ClusterRecord,
    NodeCondition,
    NodeUsage,
    TaskUsage,
)
from dray.names import id_bytes
from dray.node.agent.core.assignment import AssignedTasks, AssignmentContext, validate_assignment
from dray.node.session.held_assignment import HeldAssignment
from dray.node.session.reports import USAGE_REPORT_INTERVAL_S
from dray.scheduler import server
from dray.scheduler.features.projects.pipeline.handlers import DeployHandlers
from dray.scheduler.leader.gc_tuning import tune_gc
from dray.scheduler.leader.round import SchedulingLoop
from dray.scheduler.settings import SchedulerSettings
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Delete, Put, Txn
from tests.simulation.scheduler.virtual_time_loop import InlineExecutor, LoopClock, VirtualLoop
from tests.support.builders import CLUSTER_ID, an_info
from tests.support.fakes.store import MemoryData, MemoryStore

RECONNECT_S = 1.0  # nodes poll for a new leader at most this far apart
POLL_S = 0.05
TIMEOUT_S = 300.0


class CpuTimeLoop(VirtualLoop):
    """A loop whose clock runs with the CPU time of the scheduler."""

    _excluded_s = 0.0

    def read_cpu_s(self) -> float:
        """Return the CPU time so far, without that of the nodes."""
        return time.process_time() - self._excluded_s

    def time(self) -> float:
        """Return the time computed and the time waited."""
        return super().time() + self.read_cpu_s()

    def run_in_executor(self, executor, func, *args):
        """Run a function at once."""
        return super().run_in_executor(InlineExecutor(1), func, *args)

    @contextlib.contextmanager
    def exclude(self):
        """Stop the clock for the work of a node."""
        start_s = time.process_time()
        gc.disable()
        yield
        gc.enable()
        self._excluded_s += time.process_time() - start_s


class ModelledNode:
    """Stands in for the gRPC context of a node's stream. Assigned tasks run at once."""

    def __init__(self, number: int, loop: CpuTimeLoop, clock: LoopClock) -> None:
        self.reports: dict[str, AttemptReport] = {}
        self.received: Counter[str] = Counter()
        self._loop, self._clock, self._rng = loop, clock, random.Random(number)
        self._info = an_info(number, cpus=2)
        self._assigned: AssignedTasks | None = None
        self._held = HeldAssignment()
        self._specs = ()
        self._unread: asyncio.Queue[bytes] = asyncio.Queue()

    async def connect(self, service) -> None:
        """Keep a stream to a leader until cancelled."""
        self._unread, self._specs = asyncio.Queue(), ()
        self.received.clear()
        await asyncio.sleep(self._rng.uniform(0, RECONNECT_S))
        with self._loop.exclude():
            self._send(self._build_hello())
        async with asyncio.TaskGroup() as group:
            group.create_task(service.Session(None, self))
            await asyncio.sleep(USAGE_REPORT_INTERVAL_S)
            while True:
                with self._loop.exclude():
                    self._send_usage()
                await asyncio.sleep(USAGE_REPORT_INTERVAL_S)

    async def read(self) -> node_pb2.SessionRequest:
        """Give the leader the next message."""
        return node_pb2.SessionRequest.FromString(await self._unread.get())

    async def write(self, response: node_pb2.SessionResponse) -> None:
        """Take a message of the leader."""
        size = len(response.SerializeToString())
        with self._loop.exclude():
            self.received.update(messages=1, bytes=size)
            self._handle(convert.LEADER_TO_NODE_CONVERTER.from_proto(response))
        await asyncio.sleep(0)

    def _build_hello(self) -> m.Hello:
        digest = self._held.compute_digest(self._assigned)
        return m.Hello(self._info, 1, WIRE_MINOR, is_new=not digest, assignment_digest=digest)

    def _handle(self, message: m.Down) -> None:
        match message:
            case m.Welcome():
                attempts = tuple(self.reports.values())
                self._send(m.AttemptReports(True, attempts, sent_unix_s=self._clock.unix_s()))
                self._send_usage()
                for report in (m.FaultReport(), m.EvidenceReport(True), m.VolumeReport(True)):
                    self._send(report)
                for report in (m.RequestReport(), m.EncryptionReport()):
                    self._send(report)
            case m.SpecPush(specs):
                self._specs += specs
            case m.AssignmentPush():
                self._apply(message)
            case m.AssignmentUnchanged():
                self._apply(self._held.expand(message, self._assigned))
            case m.Ping(sequence):
                self._send(m.Pong(sequence))
            case m.Refused() | m.NotLeader():
                raise RuntimeError(f"{self._info.name} was not admitted: {message}")

    def _apply(self, push: m.AssignmentPush) -> None:
        context = AssignmentContext(CLUSTER_ID, self._info.node_id, self._assigned, self._specs)
        self._assigned = validate_assignment(context, push.assignment, push.projects)
        self._send(m.AssignmentResult(*push.assignment.version, True))
        assert not any(task.stop for task in self._assigned.tasks.values()), "a task was stopped"
        now_unix_s = self._clock.unix_s()
        started = {
            task_id: AttemptReport(
                *(task_id, 1, AttemptState.RUNNING),
                container_id=self._rng.randbytes(32).hex(),
                address="10.192.0.2",
                since_unix_s=now_unix_s,
                started_unix_s=now_unix_s,
                image_digest=f"sha256:{'0' * 64}",
            )
            for task_id in self._assigned.tasks.keys() - self.reports.keys()
        }
        if started:
            self.reports |= started
            self._send(m.AttemptReports(False, tuple(started.values()), sent_unix_s=now_unix_s))

    def _send_usage(self) -> None:
        load = self._rng.randrange(1, 40)
        tasks = (TaskUsage(key, load, load * fleet.MIB, load, load, pids=1) for key in self.reports)
        self._send(m.UsageReport(True, NodeUsage(load * 10, 1024**3), tuple(tasks)))

    def _send(self, message: m.Up) -> None:
        convert_up = convert.NODE_TO_LEADER_CONVERTER.to_proto
        request = convert_up(message, cluster_id=id_bytes(CLUSTER_ID))
        self._unread.put_nowait(request.SerializeToString())


class Scheduler(server.Server):
    """The production server without sockets, which campaigns when it is told to."""

    def __init__(self, directory: str, data: MemoryData, clock: LoopClock) -> None:
        flags = ["--etcd=http://127.0.0.1:2379", "--listen=127.0.0.1:7400"]  # neither is used
        flags += ["--advertise=127.0.0.1:7400", f"--data={directory}", "--backup-keep=0"]
        flags += ["--lease-ttl-s=60"]  # planning blocks the only thread
        super().__init__(SchedulerSettings.load(flags), log=get_logger("scheduler"))
        self._data, self._clock = data, clock
        self.has_started, self.may_campaign = asyncio.Event(), asyncio.Event()

    def _new_store_client(self, limits) -> MemoryStore:
        store = MemoryStore(self._data)
        store.members = mock.AsyncMock(return_value=())
        return store

    def _serve_grpc(self, parts, app, tls):
        self.parts, self.app = parts, app
        return contextlib.nullcontext()

    async def _recover_etcd_space(self, parts, scheduler_id) -> None:
        await asyncio.Event().wait()

    async def _campaign(self, parts, app) -> None:
        await parts.mirror.wait_revision(self._data.revision)
        self.has_started.set()
        await self.may_campaign.wait()
        await super()._campaign(parts, app)


class Cluster:
    """A store and its nodes, which outlive the schedulers."""

    def __init__(self, size: int, loop: CpuTimeLoop) -> None:
        self._loop = loop
        self._clock = LoopClock(loop, RunningProcess())
        self._data = MemoryData(loop.time)
        self._data.commit(Txn((), (Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))
        self._nodes = [ModelledNode(number, loop, self._clock) for number in range(1, size + 1)]
        self._task_count = size * fleet.TASKS_PER_NODE

    async def deploy(self) -> None:
        """Let all nodes join, and start all services."""
        services = [
            fleet.define_service(f"s{number}", fleet.REPLICAS_PER_SERVICE, IMAGES[0])
            for number in range(self._task_count // fleet.REPLICAS_PER_SERVICE)
        ]
        async with self._start_follower() as (scheduler, start):
            await self._take_over(scheduler, start)
            WatchedRounds.is_paused = True  # or each project rewrites most assignments
            for first in range(0, len(services), fleet.SERVICES_PER_PROJECT):
                own = services[first : first + fleet.SERVICES_PER_PROJECT]
                project = to_proto(fleet.define_project(f"p{first}", own), spec_pb2.ProjectSpec)
                write = {"request_id": os.urandom(16)}
                request = cluster_pb2.ApplyProjectRequest(project=project, write=write)
                await scheduler.app.get(DeployHandlers).apply_project(request)
            WatchedRounds.is_paused = False
            await wait_until(lambda: self._count_tasks() == self._task_count)
            await asyncio.sleep(1.0)

    async def change_leader(self) -> dict[str, float]:
        """Let a new scheduler take over, and return its figures."""
        async with self._start_follower() as (scheduler, start):
            start_s, start_cpu_s = self._loop.time(), self._loop.read_cpu_s()
            await self._take_over(scheduler, start)
            used_s, took_s = self._loop.read_cpu_s() - start_cpu_s, self._loop.time() - start_s
            observed = scheduler.parts.leadership.leader_state().observed
            assert len(observed.attempts) == self._count_tasks() == self._task_count
        received = sum((node.received for node in self._nodes), Counter())
        return {
            "leader_cpu_s": round(used_s, 3),
            "duration_s": round(took_s, 1),
            "messages_per_node": round(received["messages"] / len(self._nodes), 1),
            "bytes_per_node": received["bytes"] // len(self._nodes),
        }

    def _count_tasks(self) -> int:
        return sum(len(node.reports) for node in self._nodes)

    @contextlib.asynccontextmanager
    async def _start_follower(self):
        self._data.commit(Txn((), (Delete(keys.LEADER_KEY),)))
        tasks = []
        with tempfile.TemporaryDirectory(prefix="dray-leader-") as directory:
            scheduler = Scheduler(directory, self._data, self._clock)
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
                tasks.append(group.create_task(scheduler.run()))
                await scheduler.has_started.wait()
                gc.collect()
                yield scheduler, lambda work: tasks.append(group.create_task(work))
                for task in reversed(tasks):
                    task.cancel()
                await asyncio.wait(tasks)

    async def _take_over(self, scheduler: Scheduler, start) -> None:
        """Return once the leader has planned all projects with the reports of all nodes."""
        nodes = scheduler.parts.nodes
        WatchedRounds.planned_node_count = 0
        scheduler.may_campaign.set()
        await wait_until(lambda: nodes.streams is not None)
        for node in self._nodes:
            start(node.connect(nodes))
        await wait_until(lambda: WatchedRounds.planned_node_count == len(self._nodes))


class WatchedRounds(SchedulingLoop):
    """Counts the nodes whose complete reports the leader has planned with."""

    planned_node_count = 0
    is_paused = False

    async def _run_round(self, reason):
        await wait_until(lambda: not self.is_paused)
        return await super()._run_round(reason)

    async def _plan_round(self, snapshot):
        planned = await super()._plan_round(snapshot)
        self._observed = planned.observed
        return planned

    def _choose_pause_s(self) -> float:
        if not self._dirty_projects.has_queued_projects:
            WatchedRounds.planned_node_count = sum(
                node.condition is NodeCondition.READY and node.has_reported_all_volumes
                for node in self._observed.nodes.values()
            )
        return super()._choose_pause_s()


class RunningProcess:
    """A process that is never paused."""

    is_paused = False

    async def __call__(self) -> None:
        """Return at once."""


async def wait_until(is_done) -> None:
    """Poll a condition."""
    while not is_done():
        await asyncio.sleep(POLL_S)


def measure(sizes: list[int], count: int) -> dict[int, dict]:
    """Return the median run of each size. Sizes take turns, since a shared CPU's speed varies."""
    loop = CpuTimeLoop()
    clusters = {size: Cluster(size, loop) for size in sizes}
    runs = {size: [] for size in sizes}
    for cluster in clusters.values():
        loop.run_until_complete(cluster.deploy())
    for _ in range(count):
        for size, cluster in clusters.items():
            runs[size].append(loop.run_until_complete(cluster.change_leader()))
    loop.close()
    return {
        size: {
            **sorted(own, key=lambda run: run["leader_cpu_s"])[count // 2],
            "each_leader_cpu_s": [run["leader_cpu_s"] for run in own],
        }
        for size, own in runs.items()
    }


def main() -> None:
    """Measure, and print the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", default="50,500", help="sizes of the cluster")
    parser.add_argument("--runs", type=int, default=5, help="the median is reported")
    options = parser.parse_args()
    sizes = [int(size) for size in options.nodes.split(",")]
    if options.runs < 1 or not all(20 <= size <= 1_000 for size in sizes):
        parser.error("at least one run; from 20 to 1000 nodes")
    results = about("fleet.leader_change_cost")
    tune_gc(time.process_time)
    with (
        io.StringIO() as log,
        mock.patch.object(server, "SchedulingLoop", WatchedRounds),
        mock.patch.object(server, "MetricsServer"),
        mock.patch.object(server, "LeaseKeeper") as keeper,  # it needs a thread
    ):
        keeper.return_value.pop_last_renewal.return_value = None
        configure_logging(log_format=LogFormat.JSON, stream=log)
        try:
            figures = measure(sizes, options.runs)
        finally:
            errors = [line for line in log.getvalue().splitlines() if '"level": "error"' in line]
            assert not errors, errors[0]
    ratio = round(figures[sizes[-1]]["leader_cpu_s"] / figures[sizes[0]]["leader_cpu_s"], 1)
    print(json.dumps({**results, "by_nodes": figures, "last_to_first": ratio}, indent=2))


if __name__ == "__main__":
    main()
