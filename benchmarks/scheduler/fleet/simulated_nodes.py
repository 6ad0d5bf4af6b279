"""Runs the simulated nodes of one zone in one process.

    python -m benchmarks.scheduler.fleet.simulated_nodes DIRECTORY

Each node runs the daemon's own session and certificate renewal, on its own mTLS connection. The
rest is a model: assigned tasks run after `START_S`, and the usage of every task changes between
reports. They probe nobody: when `lost.json` appears, they report the nodes in it as silent.
"""

from __future__ import annotations

import asyncio
import bisect
import functools
import gc
import ipaddress
import itertools
import json
import random
import sys
import time
from collections.abc import Collection
from pathlib import Path
from types import SimpleNamespace

from benchmarks.scheduler.fleet.container_counts import Census
from benchmarks.scheduler.fleet.simulated_gossip import Responder, ZoneGossip
from dray import __version__
from dray.addresses import parse_host_port
from dray.clock import SystemClock
from dray.cluster import node_messages as m
from dray.cluster.node_messages import TaskLayer
from dray.cluster.ports import GOSSIP_PORT
from dray.daemon.log import LogFormat, LogLevel, configure_logging, get_logger
from dray.host.layout import HostLayout
from dray.model import (
    AttemptReport,
    AttemptState,
    NodeCapacity,
    NodeInfo,
    NodeUsage,
    Platform,
    ReachKind,
    ServiceFacts,
    TaskUsage,
    WitnessEvidence,
)
from dray.node.agent.core.assignment import AssignmentContext, validate_assignment
from dray.node.agent.core.peers import SUBNET_FACT_NAME, encode_subnet_fact
from dray.node.agent.core.published_endpoints import build_endpoint
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.null_adapters import NullDiscovery
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import CertificateRenewer, SchedulerCertificateClient
from dray.node.gossip.core.config import NodeIdentity, SwimParameters
from dray.node.gossip.core.facts.packing import (
    ZONE_FACT_NAME,
    encode_service_facts,
    service_fact_name,
)
from dray.node.gossip.core.interface import GossipAddress
from dray.node.resources.core.capacity import compute_capacity, compute_system_reserve
from dray.node.resources.proc_files import read_host_counters
from dray.node.session import stream
from dray.node.session.relays import RelayServer
from dray.node.session.reports import USAGE_REPORT_INTERVAL_S
from dray.node.session.stream import Session, SessionDependencies, SessionSettings
from dray.node.system.faults import FaultRegistry
from dray.views import ImageInfo

START_S = 0.5  # from an assignment until its new containers run, and its old ones have stopped
DETECTION_S = (1.0, 5.0)  # from a power cut until a node finds one of the lost nodes silent
OTHER_FINDINGS = 4  # lost nodes that a node probes in its turn, without being their witness


@functools.cache
def measure_capacity() -> NodeCapacity:
    """Return the capacity that the real nodes report, so that all get as many tasks."""
    reading = read_host_counters("", 0.0)
    return compute_capacity(reading, compute_system_reserve(reading, None, None), 508, ())


class SimulatedNode:
    """Stands in for the agent and the reporter of a session."""

    assigned = None
    volume_keeping = SimpleNamespace(note_assignment=lambda _: None, release=lambda _: None)

    def __init__(self, name: str, address: str, directory: Path, census: Census) -> None:
        self._name = name
        self._address = address
        self._layout = HostLayout(directory / name)
        self._census = census
        self._rng = random.Random(name)
        self._disk = DataDirectory(self._layout.node_data_directory)
        self._identity = self._disk.open(str, time.time())
        self.node_id = self._identity.node_id
        self._zone_gossip: ZoneGossip | None = None
        self._responder: Responder | None = None
        self._addresses = None  # for tasks
        self._specs = {}  # by service and revision
        self._parts = {}  # by project
        self._published_services = set()
        self._tasks = {}  # as assigned
        self._image_by_running_task = {}
        self._reports = {}
        self._silent_since_s = {}  # by node id and boot number
        self._relay_requests = asyncio.Queue()
        self._has_assignment = asyncio.Event()
        self._has_reports = asyncio.Event()
        self._has_evidence = asyncio.Event()

    async def live(self, zone: str, schedulers, gossip: ZoneGossip | None) -> None:
        """Run the node until cancelled."""
        self._zone_gossip = gossip
        clock, log, rng = SystemClock(), get_logger("node"), self._rng
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()  # noqa: ASYNC240
        info = NodeInfo(
            *(self.node_id, self._name, self._identity.life, boot_id, __version__),
            *(
                self._address,
                GOSSIP_PORT,
                Platform(),
                "0-fake",
                measure_capacity(),
                (("kind", "simulated"), ("zone", zone)),
            ),
        )
        faults, certificate = (
            FaultRegistry(clock, log),
            CertificateStore(self._layout.node_tls_files),
        )
        parts = SessionDependencies(
            *(self._disk, self, NullDiscovery(), self, faults, clock, rng, log),
            *(lambda life: info, self._apply_config),
            open_relay=lambda *request: self._relay_requests.put_nowait(request),
        )
        settings = SessionSettings(schedulers, certificate)
        session = Session(settings, parts, self._identity, self._disk.read_config())
        renewer = CertificateRenewer(
            certificate,
            SchedulerCertificateClient(certificate.files, session.list_scheduler_addresses, rng),
            is_connected=lambda: session.connection is not None,
            authorities=lambda: session.trusted_ca_ids,
            reconnect=session.reconnect,
            faults=faults,
            clock=clock,
            rng=rng,
            log=log,
        )
        relays = self._serve_relays(session)
        await asyncio.gather(session.run(), renewer.run(), self._run_tasks(), relays)

    async def _serve_relays(self, session: Session) -> None:
        """Report every image as present and every container as empty; refuse other requests."""
        while True:
            request = await self._relay_requests.get()
            parts = (None, SystemClock(), get_logger("node"))
            server = RelayServer(session.settings, session.identity, *parts)
            server.handlers = {
                "inspect_images": lambda relay, _: relay.send(ImageInfo(image_id="simulated")),
                "inspect_layer": lambda relay, query: relay.send(TaskLayer(query.task_id)),
            }
            await server._serve_relay(*request)

    async def _apply_config(self, config) -> None:
        record = config.record
        if self._addresses is None:
            self._addresses = itertools.cycle(list(ipaddress.ip_network(record.subnet))[2:-1])
        if self._zone_gossip is not None and self._responder is None:
            address = GossipAddress(self._address, GOSSIP_PORT)
            identity = NodeIdentity(
                record.cluster_id, self.node_id, self._name, address, self._identity.life
            )
            self._responder = Responder(self._zone_gossip, identity)
            self._responder.listen(config.keyring)
            self._responder.publish(
                {SUBNET_FACT_NAME: encode_subnet_fact(record), ZONE_FACT_NAME: record.zone.encode()}
            )

    # ---- the agent

    def set_cluster_id(self, cluster_id) -> None:
        """Do nothing."""

    def clear_cached_specs(self) -> None:
        """Do nothing."""

    def cache_specs(self, specs) -> None:
        """Remember revisions."""
        self._specs |= {(spec.service, spec.service_revision): spec for spec in specs}

    async def apply_assignment(self, assignment, projects) -> None:
        """Accept an assignment."""
        self.cache_specs(assignment.specs)
        specs = tuple(self._specs.values())
        context = AssignmentContext(assignment.cluster_id, self.node_id, specs=specs)
        self.assigned = validate_assignment(context, assignment, projects)
        self._tasks = {task.task_id: task for task in assignment.tasks}
        self._parts |= {parts.project: parts for parts in projects}
        self._has_assignment.set()

    async def _run_tasks(self) -> None:
        while True:
            await self._has_assignment.wait()
            self._has_assignment.clear()
            tasks = self._tasks
            for task_id in tasks.keys() - self._reports.keys():
                self._set_state(task_id, AttemptState.CREATING)
            await asyncio.sleep(START_S)
            for task_id, report in list(self._reports.items()):
                task = tasks.get(task_id)
                if task is None or task.stop:
                    self._stop(task_id, is_forgotten=task is None)
                elif report.state is AttemptState.CREATING:
                    image = self._get_spec(task).template.container.image.reference
                    self._image_by_running_task[task_id] = image
                    self._census.record_start(image)
                    self._set_state(task_id, AttemptState.RUNNING)
            if self._responder is not None:
                self._publish_endpoints([task for task in tasks.values() if not task.stop])

    def _get_spec(self, task):
        return self._specs[task.slot.service_key, task.service_revision]

    def _publish_endpoints(self, tasks) -> None:
        by_service = {service: [] for service in self._published_services}
        for task in tasks:
            by_service.setdefault(task.slot.service_key, []).append(task)
        self._published_services = {task.slot.service_key for task in tasks}
        self._responder.publish(
            {
                service_fact_name(service): self._encode_endpoints(own) if own else None
                for service, own in by_service.items()
            }
        )

    def _encode_endpoints(self, tasks) -> bytes:
        slot, parts = tasks[0].slot, self._parts[tasks[0].slot.project]
        endpoints = (
            build_endpoint(task, self._get_spec(task), parts, self._build_state(task), "")
            for task in sorted(tasks, key=lambda task: (task.slot, task.task_id))
        )
        vip = next(entry.vip for entry in parts.service_addresses if entry.service == slot.service)
        revision = max(task.service_revision for task in tasks)
        return encode_service_facts(ServiceFacts(revision, vip, endpoints=tuple(endpoints)))

    def _build_state(self, task) -> TaskState:
        report = self._reports[task.task_id]
        return TaskState(
            task.task_id,
            task.slot,
            state=report.state,
            container_id=report.container_id,
            address=report.address,
        )

    def _stop(self, task_id, *, is_forgotten: bool) -> None:
        if image := self._image_by_running_task.pop(task_id, ""):
            self._census.record_stop(image)
        if self._reports[task_id].state is not AttemptState.STOPPED:
            self._set_state(task_id, AttemptState.STOPPED)
        if is_forgotten:
            del self._reports[task_id]
            self._has_reports.set()

    def _set_state(self, task_id, state: AttemptState) -> None:
        now_unix_s, before = time.time(), self._reports.get(task_id)
        self._reports[task_id] = AttemptReport(
            *(task_id, 1, state),
            container_id=self._rng.randbytes(32).hex(),
            address=before.address if before else str(next(self._addresses)),
            since_unix_s=now_unix_s,
            started_unix_s=now_unix_s if state is AttemptState.RUNNING else 0.0,
            image_digest=f"sha256:{'0' * 64}",
        )
        self._has_reports.set()

    # ---- the reporter

    async def run(self, send) -> None:
        """Send what a daemon sends on a new stream, then the changes."""
        async with asyncio.TaskGroup() as group:
            for loop in (self._report_attempts, self._report_usage, self._report_evidence):
                group.create_task(loop(send))
            for message in (m.RequestReport(), m.FaultReport(), m.VolumeReport(True)):
                await send(message)
            await send(m.EncryptionReport())

    async def _report_attempts(self, send) -> None:
        sent = None
        while True:
            self._has_reports.clear()
            current, before = dict(self._reports), sent or {}
            changed = tuple(r for task_id, r in current.items() if before.get(task_id) is not r)
            forgotten = tuple(before.keys() - current.keys())
            await send(m.AttemptReports(sent is None, changed, forgotten, (), time.time()))
            sent = current
            await self._has_reports.wait()

    async def _report_usage(self, send) -> None:
        interval_s = self._rng.uniform(0, USAGE_REPORT_INTERVAL_S)
        while True:
            load = self._rng.randrange(1, 40)
            tasks = tuple(
                TaskUsage(task_id, load, load * 1024**2, load, load, pids=1)
                for task_id in self._image_by_running_task
            )
            await send(m.UsageReport(True, NodeUsage(load * 10, 1024**3), tasks))
            await asyncio.sleep(interval_s)
            interval_s = USAGE_REPORT_INTERVAL_S

    async def _report_evidence(self, send) -> None:
        while True:
            self._has_evidence.clear()
            now_s = time.monotonic()
            evidence = tuple(
                WitnessEvidence(self.node_id, *target, ReachKind.SILENT, now_s - at_s, now_s - at_s)
                for target, at_s in self._silent_since_s.items()
            )
            await send(m.EvidenceReport(True, evidence))
            await self._has_evidence.wait()

    def witness(self, lost: dict[str, int], survivors: list[str]) -> None:
        """Soon find the lost nodes silent whose witness this one is, and a few others."""
        targets = list_witnessed(self.node_id, survivors, lost)
        targets |= set(self._rng.sample(sorted(lost), min(OTHER_FINDINGS, len(lost))))
        for target in sorted(targets):
            asyncio.get_running_loop().call_later(
                self._rng.uniform(*DETECTION_S), self._find_silent, target, lost[target]
            )

    def _find_silent(self, target: str, life: int) -> None:
        self._silent_since_s[target, life] = time.monotonic()
        self._has_evidence.set()
        if self._responder is not None:
            self._responder.declare_dead(target)


def list_witnessed(node_id: str, survivors: list[str], lost: Collection[str]) -> set[str]:
    """Return the lost nodes that have this one among their next survivors on the ring of ids."""
    position, count = survivors.index(node_id), SwimParameters().witnesses
    return {
        target
        for target in lost
        if (position - bisect.bisect(survivors, target)) % len(survivors) < count
    }


async def witness_loss(nodes: list[SimulatedNode], file: Path) -> None:
    """Wait until the benchmark names lost nodes, and let the others find them silent."""
    while not file.exists():  # noqa: ASYNC240  (another process writes it)
        await asyncio.sleep(0.1)
    loss = json.loads(file.read_text())  # noqa: ASYNC240
    for node in nodes:
        node.witness(loss["lost"], loss["survivors"])


async def run_zone(directory: Path, zone: dict) -> None:
    """Run all nodes of a zone until cancelled."""
    census = Census()
    schedulers = tuple(map(parse_host_port, zone["schedulers"]))
    peers = zone["gossip_peers"]
    gossip = ZoneGossip(peers, asyncio.get_running_loop().call_soon) if peers else None
    nodes = [SimulatedNode(*node, directory, census) for node in zone["nodes"].items()]
    await asyncio.gather(
        *(node.live(zone["name"], schedulers, gossip) for node in nodes),
        census.keep_written(directory, lambda: gossip and gossip.store.digest),
        witness_loss(nodes, directory / "lost.json"),
        *([gossip.keep_sending()] if gossip else []),
    )


if __name__ == "__main__":
    configure_logging(level=LogLevel.INFO, log_format=LogFormat.JSON)
    gc.set_threshold(50_000, 20, 100)  # a full collection would pause all nodes at once
    # A hundred handshakes wait for this one process; retries would only lengthen the queue.
    stream.CONNECT_TIMEOUT_S = 60.0
    home = Path(sys.argv[1])
    asyncio.run(run_zone(home, json.loads((home / "zone.json").read_text())))
