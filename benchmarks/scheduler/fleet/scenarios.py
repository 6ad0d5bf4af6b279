"""Runs the scenarios on a cluster, and measures their cost and the harm that they do."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import statistics
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from benchmarks.scheduler.fleet.cluster import ZONES, Cluster, Program
from benchmarks.scheduler.fleet.container_counts import IMAGES, read_census
from dray.errors import DrayError
from dray.model import (
    ConstraintOp,
    NetworkAttachment,
    NetworkSpec,
    NodeCondition,
    PackingPolicy,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    ServiceExtensions,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from dray.views import SlotState
from tests.support.builders import a_service, reserving

TASKS_PER_NODE = 40
ROLLOUT_REPLICAS = 2_000
ROLLOUT_BATCHES = 5
REPLICAS_PER_SERVICE = 20
SERVICES_PER_PROJECT = 20
POLL_S = 0.25
STATUS_POLL_S = 1.0
REST_S = 15.0
AFTERMATH_S = 2.0  # harm that is done so long after a scenario still counts for it
IDLE_WINDOW_S, IDLE_CPU_S = 2.0, 0.1  # a scheduler that needs less in this time has started
HARM_COUNTERS = (
    "nodes_wrongly_down",
    "needless_stops",
    "needless_placements",
    "unplanned_elections",
)
MIB = 1024**2
ONLY_SIMULATED = Placement(
    (PlacementConstraint("node.labels.kind", ConstraintOp.EQUAL, "simulated"),)
)
TASK_ADDRESS_PATTERN = re.compile(r"10\.19[2-9]\.\d+\.\d+(?![\d/])")


def define_service(name: str, replicas: int, image: str) -> ServiceSpec:
    """Return a service whose tasks spread evenly, so that every zone has a fifth of them."""
    service = a_service(
        name,
        replicas=replicas,
        image=image,
        reservations=reserving(cpus=0.01, memory_gib=0.1),
        update=UpdatePolicy(replicas // ROLLOUT_BATCHES, order=UpdateOrder.START_FIRST),
        dray=ServiceExtensions(policy=PackingPolicy.SPREAD),
    )
    task = replace(service.task, networks=(NetworkAttachment("default"),), expose=("80",))
    return replace(service, task=task)


def define_project(name: str, services: Sequence[ServiceSpec]) -> ProjectSpec:
    """Return a project with a default network, as a Compose file has."""
    networks = (NetworkSpec("default", f"{name}_default"),)
    return ProjectSpec(name, services=tuple(services), networks=networks)


class LogReader:
    """Reads the new lines of a daemon's log."""

    def __init__(self, program: Program) -> None:
        self._file = Path(program.host.directory, f"{program.name}.log")
        self._offset = 0

    def read_new(self) -> list[dict]:
        """Return the complete lines since the last call."""
        with contextlib.suppress(FileNotFoundError), self._file.open("rb") as log:
            log.seek(self._offset)
            data = log.read()
            data = data[: data.rfind(b"\n") + 1]
            self._offset += len(data)
            return [json.loads(line) for line in data.splitlines() if line.startswith(b"{")]
        return []


@dataclass
class Expected:
    """The changes that a scenario needs; any more are harm."""

    placed: int = 0
    stopped: int = 0
    elections: int = 0


@dataclass
class Tally:
    """What the schedulers have logged during a scenario."""

    placed: int = 0
    elections: int = 0
    rounds_s: list[float] = field(default_factory=list)
    wrongly_down: set[str] = field(default_factory=set)
    warnings: Counter[str] = field(default_factory=Counter)


class Run:
    """The scenarios of one cluster. Each returns when the cluster has recovered."""

    def __init__(
        self,
        cluster: Cluster,
        timeout_s: float,
        replicas: int = ROLLOUT_REPLICAS,
        tasks_per_node: int = TASKS_PER_NODE,
    ) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._tasks = tasks_per_node * len(cluster.nodes)
        self._replicas = min(replicas, self._tasks)
        self._wanted: Counter[str] = Counter()  # containers by image
        self._logs = [LogReader(scheduler) for scheduler in cluster.schedulers]
        self._leader = 0
        self._epoch: tuple[int, ...] = ()
        self._ready: set[str] = set()  # according to the current leader
        self._tally = Tally()
        self._expected = Expected()
        self._stopped_before = 0
        self._begin()

    # ---- scenarios

    async def join(self) -> None:
        """Redeem one token for all nodes."""
        self._expected.elections = 1
        await self._cluster.join_nodes()

    async def start(self) -> None:
        """Start all node daemons for the first time."""
        self._cluster.start_nodes()
        await self._wait_until_recovered()

    async def deploy(self) -> None:
        """Deploy one large service and, for the other tasks, projects of small ones."""
        self._expected.placed = self._wanted[IMAGES[0]] = self._tasks
        await self._cluster.client.update_cluster(zone_failover_delay_s=0.0)  # default: 2 minutes
        services = [
            define_service(f"s{n}", REPLICAS_PER_SERVICE, IMAGES[0])
            for n in range((self._tasks - self._replicas) // REPLICAS_PER_SERVICE)
        ]
        cluster = self._cluster
        if cluster.simulated and len(cluster.real) > ZONES and not cluster.has_full_gossip:
            # Two cores are too few for 50 real nodes to follow these beside a busy leader.
            services = [replace(service, placement=ONLY_SIMULATED) for service in services]
        if self._replicas:
            await self._apply_service("large", self._replicas, IMAGES[0])
        for first in range(0, len(services), SERVICES_PER_PROJECT):
            own = services[first : first + SERVICES_PER_PROJECT]
            await self._cluster.client.apply_project(define_project(f"p{first}", own))
        await self._wait_until_recovered()

    async def rest(self) -> None:
        """Change nothing."""
        await asyncio.sleep(REST_S)

    async def leader(self) -> None:
        """Kill the leader; it restarts after another one was elected."""
        self._expected.elections = 1
        scheduler, epoch = self._cluster.schedulers[self._leader], self._epoch
        scheduler.group.kill()
        await self._wait_for(lambda: self._epoch > epoch)
        await self._wait_until_recovered()
        scheduler.start()

    async def rollout(self) -> None:
        """Give the large service another image."""
        self._expected.placed = self._expected.stopped = self._replicas
        await self._roll_out("large", self._replicas)

    async def renewal(self) -> None:
        """Replace the CA, so that every node renews its certificate and reconnects."""
        files = [node.layout.node_tls_files.cert for node in self._cluster.nodes]
        old = {file: file.read_bytes() for file in files}
        await self._cluster.client.replace_authority()
        for file in files:
            await self._wait_for(lambda file=file: file.read_bytes() != old[file])
        while (await self._cluster.client.get_authority()).nodes:
            await asyncio.sleep(STATUS_POLL_S)
        await self._wait_until_recovered()

    async def cold(self) -> None:
        """Cut the power of all hosts, and switch them on together."""
        self._cluster.cut_all_power()
        self._read_logs()
        self._ready.clear()
        self._begin()
        self._expected.elections, self._stopped_before = 1, 0
        self._cluster.restore_power()
        await self._wait_until_recovered()

    async def zone(self) -> None:
        """Cut the power of a fifth of the nodes."""
        for host in self._cluster.hosts_by_zone[-1]:
            census = read_census(host.directory)
            self._expected.placed += census.running.total()
            self._stopped_before -= census.stopped
        self._cluster.lose_last_zone()
        await self._wait_until_recovered()

    async def small_rollout(self) -> None:
        """Add a service a tenth as large as the large one; measure only its update."""
        replicas = self._replicas // 10
        self._expected.placed, self._expected.stopped = 2 * replicas, replicas
        self._wanted[IMAGES[0]] += replicas
        await self._apply_service("small", replicas, IMAGES[0])
        await self._wait_until_recovered()
        await asyncio.sleep(AFTERMATH_S)
        self._begin()
        await self._roll_out("small", replicas)

    async def _roll_out(self, project: str, replicas: int) -> None:
        self._wanted.update({IMAGES[0]: -replicas, IMAGES[1]: replicas})
        await self._apply_service(project, replicas, IMAGES[1])
        await self._wait_until_recovered()

    async def _apply_service(self, project: str, replicas: int, image: str) -> None:
        service = define_service("web", replicas, image)
        service = replace(service, placement=Placement(spread_over=("node.id",)))
        await self._cluster.client.apply_project(define_project(project, [service]))

    # ---- waiting

    async def _wait_for(self, is_done: Callable[[], bool]) -> None:
        while True:
            self._read_logs()
            for host in self._cluster.hosts:
                host.check_processes()
            if is_done():
                return
            await asyncio.sleep(POLL_S)

    async def _wait_until_recovered(self) -> None:
        """Wait until exactly the wanted containers run, gossip agrees, and `dray status` too."""
        nodes = {node.node_id for node in self._cluster.nodes}
        await self._wait_for(lambda: nodes <= self._ready and self._count_running() == self._wanted)
        await self._wait_for(self._has_gossip_converged)
        while True:
            with contextlib.suppress(DrayError):
                status = await self._cluster.client.get_status()
                ready = sum(n.count for n in status.nodes if n.condition is NodeCondition.READY)
                running = sum(s.count for s in status.slots if s.state is SlotState.RUNNING)
                if (ready, running) == (len(nodes), self._wanted.total()):
                    return
            await asyncio.sleep(STATUS_POLL_S)

    def _has_gossip_converged(self) -> bool:
        cluster = self._cluster
        if cluster.simulated and not cluster.has_full_gossip and len(cluster.real) == ZONES:
            return True  # all seeds of so few real nodes may be simulated, so they never meet
        return len({read_census(host.directory).digest for host in cluster.hosts} - {None}) == 1

    def _count_running(self) -> Counter[str]:
        return sum((read_census(host.directory).running for host in self._cluster.hosts), Counter())

    def _count_stopped(self) -> int:
        return sum(read_census(host.directory).stopped for host in self._cluster.hosts)

    def _read_logs(self) -> None:
        for number, log in enumerate(self._logs):
            for line in log.read_new():
                self._record_line(number, line)

    def _record_line(self, scheduler: int, line: dict) -> None:
        tally = self._tally
        if line["level"] in ("warning", "error"):
            tally.warnings[line["event"]] += 1
        if line["event"] == "leading":
            tally.elections += 1
            if (epoch := tuple(map(int, line["epoch"].split("/")))) > self._epoch:
                self._leader, self._epoch, self._ready = scheduler, epoch, set()
        elif line["event"] == "round":
            tally.placed += line.get("created", 0) + line.get("moved", 0)
            tally.rounds_s.append(line["duration_ms"] / 1000)
        elif line["event"] == "node condition changed":
            node_id, condition = line["node_id"], line["condition"]
            if scheduler == self._leader:
                (self._ready.add if condition == "READY" else self._ready.discard)(node_id)
            if condition in ("DOWN", "ISOLATED") and any(
                node.node_id == node_id for node in self._cluster.nodes
            ):
                tally.wrongly_down.add(node_id)

    # ---- measuring

    def _begin(self) -> None:
        """Start the clocks."""
        cluster = self._cluster
        self._start_s, self._cpu_s_before = time.monotonic(), {}
        for program in (*cluster.schedulers, *cluster.etcds, *cluster.real, *cluster.simulated):
            self._cpu_s_before |= program.group.read_cpu_s_by_pid()

    def _list_cpu_s(self, programs: list[Program]) -> list[float]:
        return [
            sum(used_s - self._cpu_s_before.get(pid, 0.0) for pid, used_s in by_pid.items())
            for by_pid in (program.group.read_cpu_s_by_pid() for program in programs)
        ]

    async def measure_median(self, scenario: str, count: int) -> dict[str, object]:
        """Repeat a scenario; return the run with the leader's median CPU time, and all harm."""
        runs = [await self.measure(scenario)]
        while len(runs) < count and runs[-1]["finished"]:
            await self._wait_for_idle_followers()
            runs.append(await self.measure(scenario))
        if len(runs) == 1:
            return runs[0]
        return {
            **sorted(runs, key=lambda run: run["leader_cpu_s"])[len(runs) // 2],
            **{name: sum(run[name] for run in runs) for name in HARM_COUNTERS},
            "finished": runs[-1]["finished"],
            "each_leader_cpu_s": [run["leader_cpu_s"] for run in runs],
        }

    async def _wait_for_idle_followers(self) -> None:
        """Wait for a restarted scheduler, whose start would count as a new leader's work."""
        followers = [s for n, s in enumerate(self._cluster.schedulers) if n != self._leader]
        async with asyncio.timeout(self._timeout_s):
            while True:
                self._begin()
                await asyncio.sleep(IDLE_WINDOW_S)
                if max(self._list_cpu_s(followers)) < IDLE_CPU_S:
                    return

    async def measure(self, scenario: str) -> dict[str, object]:
        """Run a scenario, and return its figures."""
        cluster, is_finished = self._cluster, False
        self._begin()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                await getattr(self, scenario)()
            is_finished = True
        schedulers_s = self._list_cpu_s(cluster.schedulers)
        figures = {
            "finished": is_finished,
            "wall_s": time.monotonic() - self._start_s,
            "leader_cpu_s": schedulers_s.pop(self._leader),
            "follower_cpu_s": max(schedulers_s),
            "etcd_cpu_s": max(self._list_cpu_s(cluster.etcds)),
            "real_node_cpu_s": statistics.median(self._list_cpu_s(cluster.real)),
            "all_simulated_cpu_s": sum(self._list_cpu_s(cluster.simulated)),
            "leader_mib": cluster.schedulers[self._leader].group.read_rss_bytes() // MIB,
            "etcd_mib": max(etcd.group.read_rss_bytes() for etcd in cluster.etcds) // MIB,
            "real_node_mib": cluster.real[-1].group.read_rss_bytes() // MIB,
            "etcd_size_mib": cluster.read_etcd_size_bytes() / MIB,
        }
        await asyncio.sleep(AFTERMATH_S)
        figures |= self._take_counters()
        return {name: round(v, 2) if isinstance(v, float) else v for name, v in figures.items()}

    def _count_nftables_addresses(self) -> int:
        """Return the number of containers that the kernel of one real node knows."""
        ruleset = self._cluster.real[-1].host.run(["nft", "list", "ruleset"])
        return len(set(TASK_ADDRESS_PATTERN.findall(ruleset)))

    def _take_counters(self) -> dict[str, object]:
        """Return the counts since the last call."""
        self._read_logs()
        tally, expected, stopped = self._tally, self._expected, self._count_stopped()
        counters = {
            "running": self._count_running().total(),
            "rounds": len(tally.rounds_s),
            "longest_round_s": max(tally.rounds_s, default=0.0),
            "nodes_wrongly_down": len(tally.wrongly_down),
            "needless_stops": stopped - self._stopped_before - expected.stopped,
            "needless_placements": tally.placed - expected.placed,
            "unplanned_elections": tally.elections - expected.elections,
            "scheduler_warnings": dict(tally.warnings),
            "task_addresses_in_nftables": self._count_nftables_addresses(),
        }
        self._tally, self._expected, self._stopped_before = Tally(), Expected(), stopped
        return counters
