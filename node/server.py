"""Assembles the node daemon's components and runs their loops under a supervisor.

    disk ─▶ identity, boot number ─▶ (a new node joins) ─▶ clone check ─▶ components ─▶ loops

The supervisor restarts a loop that fails; no other loop depends on the state that is lost then.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import secrets
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from dray import __version__
from dray.addresses import HostPort
from dray.clock import Clock, SystemClock, sleep_in_step
from dray.cluster.etcd_directories import OWN_FOLDER
from dray.cluster.mesh import is_mesh_address
from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.daemon.log import Logger
from dray.daemon.metrics_server import MetricsServer
from dray.daemon.tasks import SHUTDOWN_GRACE_PERIOD_S, LoopSupervisor, wait_for_first
from dray.errors import DrayError, FailedPrecondition
from dray.machine.upgrade_job import UpgradeJob
from dray.model import (
    ContentRef,
    FactView,
    FaultKind,
    NodeInfo,
    Platform,
    TaskAssignment,
    TaskTemplate,
)
from dray.names import RandomIds, TaskId
from dray.node.agent.agent import ADOPTION_WAIT_S, Agent, AgentDependencies, AgentSettings
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.peers import (
    SUBNET_FACT_NAME,
    build_network_config,
    encode_subnet_fact,
    find_plain_zone,
    has_other_members,
    list_gossip_seeds,
)
from dray.node.agent.core.published_endpoints import list_dns_clients
from dray.node.agent.core.task import TaskState
from dray.node.agent.disk.data_directory import DataDirectory
from dray.node.agent.disk.disk_format import Identity, NodeConfig
from dray.node.agent.logs.core import LogRetention
from dray.node.agent.null_adapters import NullDiscovery, SingleDockerNetwork
from dray.node.agent.tasks.contents import Content, ContentFileStore, ContentSource
from dray.node.agent.tasks.docker_sockets import DockerSockets
from dray.node.agent.tasks.images import PeerImageFetcher
from dray.node.agent.tasks.task_steps import VolumePreparer
from dray.node.agent.tasks.write_leases import NullFence
from dray.node.certificate.files import CertificateStore
from dray.node.certificate.renewal import CertificateRenewer
from dray.node.certificate.scheduler_client import SchedulerCertificateClient
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.resolv_conf import DNS_PORT, render_container_resolv_conf
from dray.node.dns.core.zone import ZoneConfig
from dray.node.dns.debounce import DebouncedViewSource
from dray.node.dns.service import HandoverPaths, NodeDns
from dray.node.features.identity.clones import CLONE_HINT, CloneDetector, HostRecord, describe_clone
from dray.node.features.identity.rejoin import rejoin
from dray.node.features.ingress.proxy import ProxyConfigurator
from dray.node.features.ingress.requests import AccessLogTailer
from dray.node.features.monitoring.endpoint import MetricsEndpoints
from dray.node.features.monitoring.sampling import read_samples
from dray.node.features.networking.reconciler import NetworkReconciler
from dray.node.features.upgrades.upgrader import NodeUpgrader
from dray.node.fence import Fence
from dray.node.gossip.core.config import NodeIdentity as GossipIdentity
from dray.node.gossip.core.facts.zones import ZONE_FACT_NAME
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.io.service import GossipConfig, GossipService
from dray.node.guard.guard import Guard
from dray.node.interfaces import Discovery, NetworkConfig, NodeNetwork, PublicKeys
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.table.ruleset import BRIDGE_NAME
from dray.node.network.docker_network import DockerNetworkClient
from dray.node.network.network import OverlayNetwork
from dray.node.resources.engine_changes import report_engine_changes
from dray.node.resources.gpus import NvidiaGpus
from dray.node.resources.monitor import HostMonitor
from dray.node.runtime.default_limits import read_default_pids_limit
from dray.node.runtime.docker.logins import read_node_login
from dray.node.runtime.interface import Runtime, VolumeRequest
from dray.node.session import early_renewal
from dray.node.session.fallback_renewal import renew_overdue_leases
from dray.node.session.identity_check import query_original_host
from dray.node.session.image_copy import stream_peer_image
from dray.node.session.metrics_fetch import fetch_metrics
from dray.node.session.relays import RelayDependencies, RelayServer
from dray.node.session.reports import StatusReporter
from dray.node.session.stream import Session, SessionDependencies, SessionSettings
from dray.node.settings import NodeSettings
from dray.node.system.faults import FaultRegistry
from dray.node.system.host_shutdown import (
    HostShutdownKind,
    detect_host_shutdown,
    extend_stop_timeout,
)
from dray.node.volumes.pool.pool import POOL_DIRECTORY, Pool
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.node.volumes.pool.store import ReplicaStore

if TYPE_CHECKING:  # its package would stay in the daemon's memory
    from prometheus_client.registry import Collector

__all__ = ["Server"]

BRIDGE_PORTS_PATH = Path("/sys/class/net", BRIDGE_NAME, "brif")  # has an entry for each container
FAULT_POLL_INTERVAL_S = 1.0
ETCD_PORTS = (2379, 2380, STORE_PORT, PEER_PORT)  # etcd's defaults and managed etcd's
STORED_PEERS_TTL_S = 60.0  # how long stored peers count after a start, and until gossip knows any
DNS_CLIENTS_DEBOUNCE_S = 0.01
LAST_SNAPSHOTS_REQUEST_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class _BaseComponents:
    """The parts that exist before the node has joined a cluster."""

    disk: DataDirectory
    runtime: Runtime
    pool: Pool
    faults: FaultRegistry
    clock: Clock
    rng: random.Random
    log: Logger
    session_settings: SessionSettings


class Server:
    """A node daemon."""

    def __init__(self, settings: NodeSettings, *, log: Logger) -> None:
        """Create the daemon; `run` starts it."""
        self._settings = settings
        self._log = log
        self._node: _Node | None = None

    def stop_grace_s(self) -> float:
        """Return how long a clean stop may take: without a limit while containers are stopped."""
        if self._node is not None and self._node.is_stopping_containers:
            return math.inf
        return SHUTDOWN_GRACE_PERIOD_S + self._settings.drain_on_stop_s

    async def run(self) -> None:
        """Run until cancelled; containers keep running, unless the host shuts down.

        Raises:
            DrayError: It cannot go on; the message says what to do.
        """
        settings = self._settings
        clock = SystemClock()
        disk = DataDirectory(settings.data_dir)
        ids = RandomIds(secrets.randbits)
        identity = await asyncio.to_thread(disk.open, ids.new, clock.unix_s())
        files = settings.tls_files
        certificate = (
            await asyncio.to_thread(CertificateStore, files) if files is not None else None
        )
        socket_path = Path(settings.docker_host.removeprefix("unix://"))
        pool = Pool(
            settings.data_dir / POOL_DIRECTORY, settings.pool, settings.pool_size, self._log
        )
        pids = await asyncio.to_thread(read_default_pids_limit)
        runtime = PoolRuntime(socket_path, pool, own_login=read_node_login, default_pids=pids)
        base = _BaseComponents(
            disk,
            runtime,
            pool,
            FaultRegistry(clock, self._log),
            clock,
            random.Random(secrets.randbits(64)),
            self._log,
            SessionSettings(settings.scheduler, certificate, settings.insecure, Path(OWN_FOLDER)),
        )
        try:
            config = await asyncio.to_thread(disk.read_config)
            if config is None or identity.cluster_id is None:
                identity, config = await self._join_cluster(base, identity)
            clone_detector = await _make_clone_detector(settings, base, config)
            await clone_detector.wait_until_admitted()
            self._node = _Node(settings, base, identity, config)
            await self._node.run()
        finally:
            await runtime.close()
            await asyncio.to_thread(disk.close)

    async def _join_cluster(
        self, base: _BaseComponents, identity: Identity
    ) -> tuple[Identity, NodeConfig]:
        """Register the node with the leader; return its identity and configuration."""
        self._log.info("joining a cluster", node=self._settings.name, node_id=identity.node_id)
        monitor = _make_host_monitor(self._settings, base, dict, dict)
        await monitor.refresh_engine_info()
        await monitor.scan_gpus_quickly()
        await monitor.measure_host()
        discovery = NullDiscovery()
        agent = _make_agent(
            self._settings, base, identity, SingleDockerNetwork(), discovery, _NullContentSource()
        )
        parts = SessionDependencies(
            base.disk,
            agent,
            discovery,
            StatusReporter(agent, discovery, base.runtime, monitor, base.faults, base.clock),
            base.faults,
            base.clock,
            base.rng,
            base.log,
            lambda life: _make_node_info(self._settings, identity, life, monitor),
            _ignore_message,
            lambda message, connection: None,
            _ignore_message,
            lambda message: None,
        )
        session = Session(base.session_settings, parts, identity, None)
        await session.join_cluster()
        assert session.config is not None
        return session.identity, session.config


async def _make_clone_detector(
    settings: NodeSettings, base: _BaseComponents, config: NodeConfig
) -> CloneDetector:
    """Return the check of whether this host is a copy of another one."""
    boot_id = await asyncio.to_thread(base.disk.read_boot_id)
    certificate, record = base.session_settings.certificate, config.record

    async def ask_leader() -> str | None:
        return await query_original_host(
            tuple(dict.fromkeys((*settings.scheduler, *config.schedulers))),
            None if certificate is None else await certificate.read_async(),
            insecure=settings.insecure,
            cluster_id=record.cluster_id,
            node_id=record.node_id,
            boot_id=boot_id,
        )

    this_host = HostRecord(boot_id, settings.advertise)
    return CloneDetector(
        settings.data_dir,
        record.name,
        this_host,
        settings.gossip_port,
        ask_leader,
        base.clock,
        base.log,
    )


async def _ignore_message(_: object) -> None:
    """Ignore a message from the leader while the daemon is only joining."""


class _NullContentSource:
    """The `ContentSource` of a node that has not joined."""

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Never called: such a node runs no tasks."""
        raise AssertionError((project, ref))


class _Node:
    """The parts of a node that has joined a cluster, and their loops."""

    def __init__(
        self, settings: NodeSettings, base: _BaseComponents, identity: Identity, config: NodeConfig
    ) -> None:
        assert identity.cluster_id is not None
        self._settings = settings
        self._base = base
        self._identity = identity
        self._config = config
        self._network_reconciler = NetworkReconciler(base.clock, base.log)
        self.is_stopping_containers = False
        self._awaits_last_snapshots = False
        self._gossip = GossipService(
            GossipConfig(
                GossipIdentity(
                    identity.cluster_id,
                    identity.node_id,
                    config.record.name,
                    GossipAddress(settings.advertise, settings.gossip_port),
                    identity.life,
                ),
                addresses_path=settings.data_dir / "peers.json",
            ),
            rng=base.rng,
            log=base.log,
            keys=config.keyring,
        )
        socket = Path(settings.docker_host.removeprefix("unix://"))
        self._network = OverlayNetwork(
            settings.data_dir / "network",
            DockerNetworkClient(socket),
            clock=base.clock,
            log=base.log,
            resolv_conf=_build_resolv_conf,
            run_dir=settings.run_dir,
        )
        self._public_keys: PublicKeys = ()
        self._dns = self._make_dns()
        self._fence = Fence(
            *(settings.data_dir, settings.run_dir, identity.node_id, settings.advertise),
            *(base.clock, base.log),
        )
        self._agent = _make_agent(
            settings,
            base,
            identity,
            self._network,
            self._gossip,
            self,
            self._stream_peer_image,
            self._dns,
            self._fence,
            self._prepare_volumes,
        )
        self._host_monitor = _make_host_monitor(
            settings, base, lambda: self._agent.container_ids, lambda: self._agent.tasks.states
        )
        self._proxy = self._make_proxy()
        self._proxy_requests = AccessLogTailer(settings.run_dir, self._gossip.view, base.clock)
        self._relays, self._replicas = self._make_relays()
        self._upgrader = NodeUpgrader(UpgradeJob(), settings.data_dir, base.clock, base.log)
        self._session = self._make_session()
        self._certificate_renewer = self._make_renewal()
        self._supervisor = LoopSupervisor(clock=base.clock, rng=base.rng, log=base.log)
        self._metrics = MetricsServer(self._make_metrics, settings.metrics_listen)

    def _make_dns(self) -> NodeDns:
        base, config = self._base, self._config
        return NodeDns(
            ServerConfig(
                ZoneConfig(
                    self._identity.node_id,
                    (config.cluster.range_cidr, config.cluster.vip_range_cidr),
                ),
                (_dns_address(config.record.subnet),),
                (config.record.subnet,),
            ),
            DebouncedViewSource(self._gossip, base.clock),
            clock=base.clock,
            log=base.log,
            staying=HandoverPaths(self._settings.run_dir / "names", BRIDGE_PORTS_PATH),
            is_loaded=lambda: self._agent.has_adopted_containers and self._gossip.is_synchronized(),
        )

    def _make_relays(self) -> tuple[RelayServer, ReplicaStore]:
        base = self._base
        parts = RelayDependencies(
            self._agent,
            base.runtime,
            self._gossip,
            self._dns,
            self._host_monitor.usage_recorder,
            self._identity,
            base.clock,
            base.log,
            base.pool,
            self._fence,
            render_metrics=self._render_metrics,
            require_free_ports=self._network.port_reporter.require_free,
        )
        assert parts.replicas is not None
        certificate = base.session_settings.certificate
        self._transfers = parts.volume_transfers
        return RelayServer(parts, certificate, insecure=self._settings.insecure), parts.replicas

    async def _prepare_volumes(
        self,
        new: Sequence[VolumeRequest],
        replicated: Collection[VolumeRequest],
        mounted: Collection[str],
    ) -> None:
        await self._replicas.prepare_for_task(new, replicated, mounted)

    def _make_session(self) -> Session:
        base = self._base
        reports = StatusReporter(
            self._agent,
            self._gossip,
            base.runtime,
            self._host_monitor,
            base.faults,
            base.clock,
            self._proxy_requests.route_counts,
            self._network.build_encryption_report,
            (
                self._upgrader.send_reports,
                self._proxy.send_reports,
                self._network.port_reporter.send_reports,
            ),
        )
        parts = SessionDependencies(
            base.disk,
            self._agent,
            self._gossip,
            reports,
            base.faults,
            base.clock,
            base.rng,
            base.log,
            self._describe_node,
            self._apply_config,
            self._relays.open,
            partial(rejoin, run_dir=self._settings.run_dir, log=base.log),
            self._proxy.set_config,
            self._upgrader.accept_order,
        )
        return Session(base.session_settings, parts, self._identity, self._config)

    def _describe_node(self, life: int) -> NodeInfo:
        info = _make_node_info(self._settings, self._identity, life, self._host_monitor)
        return replace(info, awaits_last_snapshots=self._awaits_last_snapshots)

    def _make_proxy(self) -> ProxyConfigurator:
        def resolver() -> str:
            return str(_dns_address(self._config.record.subnet))

        directories, base = (self._settings.run_dir, self._settings.data_dir), self._base
        return ProxyConfigurator(*directories, resolver, base.clock, base.log)

    def _make_renewal(self) -> CertificateRenewer | None:
        base = self._base
        certificate = base.session_settings.certificate
        if certificate is None:
            return None
        return CertificateRenewer(
            certificate,
            SchedulerCertificateClient(
                certificate.files, self._session.list_scheduler_addresses, base.rng
            ),
            is_connected=lambda: self._session.connection is not None,
            authorities=lambda: self._session.trusted_ca_ids,
            reconnect=self._session.reconnect,
            faults=base.faults,
            clock=base.clock,
            rng=base.rng,
            log=base.log,
        )

    def _make_metrics(self) -> Collector:
        from dray.node.features.monitoring.metrics import NodeMetrics

        return NodeMetrics(
            states=lambda: tuple(self._agent.tasks.states.values()),
            faults=self._base.faults.list_faults,
            usage=self._host_monitor.node_usage,
            is_connected=lambda: self._session.connection is not None,
            loops=lambda: self._supervisor.statuses(),
            counted=self._gossip.counted,
            members=self._gossip.states,
            lateness_s=self._gossip.lateness_s,
            names=self._dns.counts,
            requests=self._proxy_requests.route_counts,
            samples=lambda: read_samples(
                self._agent.tasks.states,
                self._agent.assigned,
                self._host_monitor,
                self._base.clock.unix_s(),
            ),
        )

    def _render_metrics(self) -> bytes:
        from dray.daemon.exposition import render_compressed

        return render_compressed(self._make_metrics())

    async def _serve_metrics_endpoints(self) -> None:
        base = self._base
        certificate, insecure = base.session_settings.certificate, self._settings.insecure
        fetch = partial(fetch_metrics, self._session, certificate, insecure=insecure)
        await MetricsEndpoints(self._agent, base.runtime, fetch, base.clock, base.log).run()

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Fetch content from the leader."""
        return await self._session.fetch(project, ref)

    def _stream_peer_image(
        self, task_id: TaskId, held_chains: Sequence[str]
    ) -> AsyncGenerator[bytes, None]:
        certificate = self._base.session_settings.certificate
        return stream_peer_image(
            self._session, certificate, task_id, held_chains, insecure=self._settings.insecure
        )

    # ---- running ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run all loops until cancelled."""
        await early_renewal.renew_stored_leases(self._settings)
        await self._agent.load_stored_state()
        self._agent.set_cluster_id(self._config.record.cluster_id)
        await self._host_monitor.refresh_engine_info()
        await self._host_monitor.scan_gpus_quickly()
        await self._host_monitor.measure_host()
        await self._apply_config(self._config)
        await asyncio.to_thread(self._metrics.start)
        await early_renewal.renew_stored_leases(self._settings)  # the engine may have been slow
        await self._agent.singletons.load_stored_leases()
        add = self._supervisor.add
        add("gossip", self._run_gossip)
        add("agent", self._agent.run)
        add("session", self._session.run)
        singletons, clock = self._agent.singletons, self._base.clock
        add("leases", partial(renew_overdue_leases, self._session, singletons, clock))
        add("clones", self._stop_if_clone)
        add("relays", self._relays.run)
        add("fence", self._fence.run)
        add("pool", self._base.pool.run)
        add("volume-changes", self._replicas.run)
        add("volume-keepers", self._keep_unused_volumes)
        add("unfinished-copies", self._remove_unfinished_copies)
        if self._certificate_renewer is not None:
            add("certificate", self._certificate_renewer.run)
        add("machine", self._host_monitor.run)
        add("network", self._reconcile_network)
        add("network-repair", self._network.keep)
        add("paths", partial(self._network.encryption.paths.run, self._settings.scheduler))
        add("balance", lambda: self._network.follow(self._gossip))
        add("dns", self._dns.run)
        add("clients", self._sync_dns_clients)
        add("ingress", self._proxy.run)
        add("requests", self._proxy_requests.run)
        add("metrics", self._serve_metrics_endpoints)
        add("faults", self._collect_faults)
        add("engine", self._report_engine_changes)
        add("upgrades", self._run_upgrades)
        running = asyncio.create_task(self._supervisor.run(), name="loops")
        try:
            await asyncio.wait({running})
            running.result()
        except asyncio.CancelledError:
            await self._drain_tasks()
            if (stop := await detect_host_shutdown()) is not None:
                # In a task that is not being cancelled, or Python 3.11.2 would raise no timeouts.
                await asyncio.create_task(self._stop_containers(stop), name="host shutdown")
            elif self._session.connection is not None:
                await asyncio.create_task(self._agent.singletons.renew_before_exit(), name="leases")
            raise
        finally:
            running.cancel()
            await asyncio.wait({running})
            if not running.cancelled():
                running.exception()  # marked as retrieved; it was raised above
            await asyncio.to_thread(self._metrics.stop)
            await self._network.close()

    async def _run_gossip(self) -> None:
        """Start gossip once endpoints are published: a new boot number voids the old ones."""
        await wait_for_first(
            self._agent.endpoints_published.wait(), self._base.clock.sleep(ADOPTION_WAIT_S + 1)
        )
        if is_mesh_address(self._settings.advertise):  # the network assigns it to the host
            await self._network.encryption.was_applied.wait()
        await self._gossip.run()

    async def _keep_unused_volumes(self) -> None:
        await self._agent.volume_keeping.run(self._config.record.cluster_id)

    async def _remove_unfinished_copies(self) -> None:
        """Clean up once after a start, as soon as the engine responds."""
        while True:
            with contextlib.suppress(DrayError):
                await self._transfers.remove_unfinished(self._config.record.cluster_id)
                self._agent.volumes_changed.notify()
                await asyncio.Event().wait()
            await self._base.clock.sleep(ADOPTION_WAIT_S)

    async def _run_upgrades(self) -> None:
        def is_ready() -> bool:
            return self._agent.has_adopted_containers and self._session.connection is not None

        def list_schedulers() -> tuple[HostPort, ...]:
            connection = self._session.connection  # behind NAT, no other address may work
            leader = () if connection is None else (connection.address,)
            return tuple(dict.fromkeys((*leader, *self._session.list_scheduler_addresses())))

        await self._upgrader.run(is_ready, list_schedulers)

    async def _stop_if_clone(self) -> None:
        """Stop all tasks and the daemon if this host turns out to be a clone of a running node.

        Raises:
            FailedPrecondition: It is a clone; the next start of the daemon stays idle.
        """
        base, original = self._base, ""
        while not original:
            await sleep_in_step(base.clock, FAULT_POLL_INTERVAL_S)
            if self._session.is_node_id_in_use:
                original = await (
                    await _make_clone_detector(self._settings, base, self._config)
                ).confirm_clone()
        await self._session.stop_all_tasks()
        tasks = self._agent.tasks
        while not all(state.has_attempt_ended for state in tasks.states.values()):
            await tasks.changed.wait(tasks.changed.version)
        raise FailedPrecondition(
            describe_clone(self._config.record.name, original), hint=CLONE_HINT
        )

    async def _drain_tasks(self) -> None:
        """Let tasks move to other nodes, if configured; all loops still run."""
        drain_s = self._settings.drain_on_stop_s
        if drain_s > 0 and not await self._upgrader.is_switching():
            self._base.log.info("waiting for tasks to move away", duration_ms=drain_s * 1000)
            await self._session.drain_and_leave(drain_s)
            await self._gossip.leave()

    async def _stop_containers(self, stop: HostShutdownKind) -> None:
        """Stop all containers until the host boots, and send their last writes to replicas."""
        self._base.log.info("the host is shutting down: stopping its containers", reason=stop.name)
        self.is_stopping_containers = True
        async with extend_stop_timeout():
            try:
                await self._agent.stop_all_containers()
            except DrayError as error:
                self._base.log.warning("not all containers were stopped", error=str(error))
            # Not awaited to its end: a stalled disk would delay even its cancellation.
            request = asyncio.create_task(self._request_last_snapshots(), name="last snapshots")
            await asyncio.wait({request}, timeout=LAST_SNAPSHOTS_REQUEST_TIMEOUT_S)
            request.cancel()
            if stop is HostShutdownKind.RESTART:
                await self._session.announce_reboot()
            if behind := await self._replicas.last_snapshots.wait():
                self._base.log.warning(
                    "replicas may lack the last writes", volume=", ".join(behind)
                )

    async def _request_last_snapshots(self) -> None:
        """Have the leader replicate the node's volumes now; it reads that in the next Hello."""
        with contextlib.suppress(DrayError):  # a broken pool sends nothing
            if names := await self._replicas.list_replicated():
                self._replicas.last_snapshots.begin(names)
                self._awaits_last_snapshots = True
                await self._session.reconnect()

    async def _apply_config(self, config: NodeConfig) -> None:
        """Apply the stored configuration, or a new one from the leader."""
        self._public_keys = await self._network.encryption.ensure_keys(config.cluster.encryption)
        self._config = config
        contacts = (config.record.cluster_id, config.record.node_id, config.schedulers)
        await asyncio.to_thread(early_renewal.save_contacts, self._settings, *contacts)
        if config.keyring:
            self._gossip.set_keyring(config.keyring)
        plain_zone = find_plain_zone(config, self._settings.advertise)
        fact = encode_subnet_fact(config.record, self._public_keys, plain_zone)
        self._gossip.publish_fact(SUBNET_FACT_NAME, fact)
        if seeds := list_gossip_seeds(config, self._settings.gossip_port):
            self._gossip.join(seeds)
        self._gossip.publish_fact(ZONE_FACT_NAME, config.record.zone.encode() or None)
        if config.removed_nodes:
            self._gossip.remove_nodes(config.removed_nodes)
        self._network_reconciler.mark_reconfigured()

    async def _reconcile_network(self) -> None:
        """Keep the host's network in sync with the node's configuration and gossip."""
        disk, clock = self._base.disk, self._base.clock
        last = await asyncio.to_thread(disk.read_network)
        before = last.peers if last is not None else ()
        kept_until_s = clock.monotonic_s() + STORED_PEERS_TTL_S
        address, closed = self._settings.advertise, _list_blocked_ports(self._settings)

        def wanted_by(view: FactView) -> NetworkConfig:
            nonlocal before
            if before and clock.monotonic_s() > kept_until_s and has_other_members(view):
                before = ()  # gossip knows all members by now
            return build_network_config(
                self._config,
                address,
                view,
                before,
                closed_ports=closed,
                public_keys=self._public_keys,
            )

        async def ensure(wanted: NetworkConfig) -> None:
            await asyncio.to_thread(disk.write_network, wanted)
            await self._network.ensure(wanted)

        await self._network_reconciler.run(self._gossip, wanted_by, ensure)

    async def _sync_dns_clients(self) -> None:
        """Tell the name server the tasks' addresses, before their first query."""
        number = -1
        sent: tuple[AssignedTasks | None, Mapping[TaskId, str]] = (None, {})
        while True:
            number = await self._agent.tasks.changed.wait(number)
            assigned, states = self._agent.assigned, self._agent.tasks.states
            addresses = {
                state.task_id: state.address
                for state in states.values()
                if not state.has_attempt_ended
            }
            if assigned is not None and (assigned is not sent[0] or addresses != sent[1]):
                self._dns.set_clients(list_dns_clients(assigned, states.values()))
                sent = (assigned, addresses)
            await self._base.clock.sleep(DNS_CLIENTS_DEBOUNCE_S)

    async def _report_engine_changes(self) -> None:
        """Report changes of the Docker Engine to the leader."""
        await report_engine_changes(
            lambda: self._host_monitor.engine_info, self._session.reconnect, self._base.clock
        )

    async def _collect_faults(self) -> None:
        """Collect the faults of gossip, network, DNS and clock."""
        faults = self._base.faults
        while True:
            gossip = {kind: text for kind, text in self._gossip.faults() if kind in FaultKind}
            faults.set_fault_messages("gossip", gossip)
            faults.replace_faults("network", self._network.list_faults())
            faults.replace_faults("dns", self._dns.problems())
            clock = self._base.clock
            skew_message = self._session.clock_skew.describe_skew(
                clock.monotonic_s(), clock.unix_s()
            )
            faults.set_fault_messages(
                "clock", {FaultKind.CLOCK_OFF: skew_message} if skew_message else {}
            )
            await sleep_in_step(clock, FAULT_POLL_INTERVAL_S)


def _make_agent(
    settings: NodeSettings,
    base: _BaseComponents,
    identity: Identity,
    network: NodeNetwork,
    discovery: Discovery,
    source: ContentSource,
    peer: PeerImageFetcher | None = None,
    dns: NodeDns | None = None,
    fence: Fence | None = None,
    prepare_volumes: VolumePreparer | None = None,
) -> Agent:
    contents = ContentFileStore(
        source,
        settings.data_dir,
        settings.run_dir / identity.node_id,
    )
    engine = Path(settings.docker_host.removeprefix("unix://"))
    parts = AgentDependencies(
        base.disk,
        base.runtime,
        network,
        discovery,
        contents,
        base.clock,
        base.log,
        docker_sockets=DockerSockets(engine, settings.run_dir),
        singleton_guard=Guard(early_renewal.get_directory(settings)),
        fetch_peer_image=peer,
        wait_for_dns=None if dns is None else dns.wait_for_handover,
        fence=fence or NullFence(),
        prepare_volumes=prepare_volumes,
        has_stalled=base.faults.has_stalled,
    )
    retention = LogRetention(settings.log_retention_s, settings.log_archive_size)
    return Agent(
        AgentSettings(
            identity.node_id, settings.name, settings.advertise, settings.restart_wait_s, retention
        ),
        parts,
    )


def _make_host_monitor(
    settings: NodeSettings,
    base: _BaseComponents,
    containers: Callable[[], Mapping[TaskId, str]],
    states: Callable[[], Mapping[TaskId, TaskState]],
) -> HostMonitor:
    return HostMonitor(
        base.runtime,
        containers,
        base.faults,
        base.clock,
        settings.data_dir,
        (settings.reserve_cpu_millis, settings.reserve_memory),
        gpus=NvidiaGpus(),
        slots=lambda: {task_id: state.slot for task_id, state in states().items()},
        log=base.log,
    )


def _list_blocked_ports(settings: NodeSettings) -> tuple[int, ...]:
    """Return the control plane ports that containers may not reach.

    The API ports are closed only without TLS. The node does not know whether etcd uses TLS.
    """
    api = {address.port for address in settings.scheduler} if settings.insecure else set()
    return tuple(sorted({*ETCD_PORTS, *api}))


def _make_node_info(
    settings: NodeSettings, identity: Identity, life: int, monitor: HostMonitor
) -> NodeInfo:
    engine = monitor.engine_info
    platform = Platform(engine.os, engine.architecture) if engine is not None else Platform()
    return NodeInfo(
        identity.node_id,
        settings.name,
        life,
        monitor.boot_id,
        __version__,
        settings.advertise,
        settings.gossip_port,
        platform,
        "" if engine is None else engine.version,
        monitor.capacity(),
        settings.labels,
        engine_labels=() if engine is None else engine.labels,
    )


def _dns_address(subnet: str) -> HostPort:
    """Return the name server's address for containers: the node's own on its bridge."""
    return HostPort(gateway_address_of(subnet), DNS_PORT)


def _build_resolv_conf(task: TaskAssignment, template: TaskTemplate, server: str) -> str:
    container = template.container
    return render_container_resolv_conf(
        (server,),
        task.slot.project,
        dns=container.dns,
        dns_search=container.dns_search,
        dns_opt=container.dns_opt,
    )
