"""Builds the components of a node that has joined, and runs them with its features."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from dray.addresses import HostPort
from dray.clock import sleep_in_step
from dray.cluster.node_messages import Down, MissingCapabilities, UsageReport
from dray.daemon.tasks import LoopSupervisor
from dray.machine.core.capabilities import REPORTED_USES
from dray.machine.os_release import read_os_ids
from dray.machine.probes import Prober
from dray.model import ContentRef, FaultKind, NodeInfo, TaskAssignment, TaskTemplate
from dray.node.agent.agent import Agent
from dray.node.agent.core.identity import Identity, NodeConfig
from dray.node.agent.tasks.contents import Content
from dray.node.daemon.host import Host, make_agent, make_host_monitor, make_node_info
from dray.node.dns.core.config import ServerConfig
from dray.node.dns.core.resolv_conf import DNS_PORT, parse_resolv_conf, render_container_resolv_conf
from dray.node.dns.core.zone import ZoneConfig
from dray.node.dns.debounce import DebouncedViewSource
from dray.node.dns.handover import HandoverPaths
from dray.node.dns.host_file import read_resolv_conf
from dray.node.dns.service import RESOLV_CONF, NodeDns
from dray.node.fence.fence import Fence
from dray.node.gossip.core.config import NodeIdentity
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.io.service import GossipConfig, GossipService
from dray.node.network.core.ipam import gateway_address_of
from dray.node.network.core.table.ruleset import BRIDGE_NAME
from dray.node.network.docker_network import DockerNetworkClient
from dray.node.network.ipv6.proxy import has_public_ipv6
from dray.node.network.network import OverlayNetwork
from dray.node.resources.monitor import report_engine_changes
from dray.node.session import early_renewal
from dray.node.session.calls import renew_overdue_leases
from dray.node.session.peer_images import PeerImages
from dray.node.session.relays import Relay, RelayServer
from dray.node.session.reports import ReportLoop, SendToLeader, StatusReporter
from dray.node.session.stream import Session, SessionDependencies
from dray.node.transfer.transport import Transport
from dray.node.volumes.handover import Handover
from dray.node.volumes.journals.keeper import JOURNALS_DIRECTORY, JournalKeeper
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirrors import Mirrors
from dray.node.volumes.pool.host_records import DIRECTORIES_DIRECTORY
from dray.node.volumes.pool.runtime import while_replacing
from dray.node.volumes.pool.store import ReplicaStore
from dray.node.volumes.transfers import VolumeTransfers
from dray.utils.timeouts import cancel_and_wait

BRIDGE_PORTS_PATH: Final = Path("/sys/class/net", BRIDGE_NAME, "brif")  # one entry per container
FAULT_POLL_INTERVAL_S: Final = 1.0
CAPABILITY_POLL_INTERVAL_S: Final = 10.0


RelayHandlers: TypeAlias = Mapping[str, Callable[["Node", Relay, Any], Awaitable[None]]]


@dataclass(frozen=True, slots=True)
class Feature:
    """What a feature contributes to the daemon.

    Attributes:
        loops: Run under the supervisor; the names appear in logs and metrics.
        reports: Started again with every stream to the leader.
        relays: Serve relayed requests, by the field of `OpenRelay`.
        relay_clean_ups: Start and restart with the relays, so they begin while none is open.
        messages: Receive the messages of the leader's stream, by type.
        apply_config: Gets the stored configuration before any loop starts, then each new one.
        start: Called before the loops start, in a thread.
        stop: Called after they have ended, in a thread.
    """

    loops: Mapping[str, Callable[[], Awaitable[None]]] = field(default_factory=dict)
    reports: Sequence[ReportLoop] = ()
    relays: RelayHandlers = field(default_factory=dict)
    relay_clean_ups: Sequence[Callable[[], Coroutine[None, None, None]]] = ()
    messages: Mapping[type, Callable[[Any], Awaitable[None] | None]] = field(default_factory=dict)
    apply_config: Callable[[NodeConfig], Awaitable[None]] | None = None
    start: Callable[[], object] | None = None
    stop: Callable[[], object] | None = None


class Node:
    """The components that features work with."""

    def __init__(self, host: Host, identity: Identity, config: NodeConfig) -> None:
        settings, runtime, clock, log = host.settings, host.runtime, host.clock, host.log
        self.host = host
        self.settings = settings
        self.runtime = runtime
        self.clock = clock
        self.log = log
        self.identity = identity
        self.config = config
        self.cluster_id = config.record.cluster_id
        self.is_stopping_containers = self.awaits_last_snapshots = False
        self.handover = Handover(clock)
        self._prober = Prober()
        self._os_ids: tuple[str, ...] = ()
        self._missing_capabilities: tuple[str, ...] = ()
        self._lacks_return_path = self._has_public_ipv6 = False
        self.transport = Transport(settings.advertise, clock, settings.transfer_rate)
        self.gossip = self._make_gossip()
        self.network = OverlayNetwork(
            settings.data_dir / "network",
            DockerNetworkClient(settings.engine_socket, runtime.failures),
            clock=clock,
            log=log,
            resolv_conf=_build_resolv_conf,
            run_dir=settings.run_dir,
        )
        self.dns = self._make_dns()
        self.fence = Fence(
            settings.data_dir, settings.run_dir, identity.node_id, settings.advertise, clock, log
        )
        self.peer_images = PeerImages(lambda: self.session)
        self.journals = JournalKeeper(runtime, settings.data_dir / JOURNALS_DIRECTORY, log)
        self.directories = LocalDirectories(runtime, settings.data_dir / DIRECTORIES_DIRECTORY, log)
        self.mirrors = Mirrors(runtime, settings.data_dir / "mirrors", settings.name, log)
        self.agent: Agent = make_agent(
            host,
            identity,
            self.network,
            self.gossip,
            self,
            self.peer_images.fetch,
            self.dns,
            self.fence,
            lambda *volumes: self.replicas.prepare_for_task(*volumes),
            self.directories,
            self.journals,
            self.mirrors,
        )
        agent = self.agent
        self.host_monitor = make_host_monitor(
            host, lambda: agent.container_ids, lambda: agent.tasks.states
        )
        self.volume_transfers = self._make_volume_transfers()
        self.replicas: ReplicaStore = ReplicaStore(
            host.pool,
            runtime,
            self.volume_transfers,
            agent.pauses,
            clock,
            log,
            agent.volumes_changed.notify,
            self.journals.prepare_copy,
        )
        self._features: Sequence[Feature] = ()
        self._relays = RelayServer(host.session_settings, identity, self.transport, clock, log)
        self._reporter = StatusReporter(
            agent, self.gossip, runtime, self.host_monitor, host.faults, clock
        )
        self.session: Session = self._make_session()
        self.supervisor = LoopSupervisor(clock=clock, rng=host.rng, log=log)

    @property
    def dns_address(self) -> HostPort:
        """The name server's address for containers: the node's own on its bridge."""
        return HostPort(gateway_address_of(self.config.record.subnet), DNS_PORT)

    def _make_volume_transfers(self) -> VolumeTransfers:
        while_swapping = partial(while_replacing, self.host.pool, self.directories.host_paths)
        return VolumeTransfers(self.runtime, self.log, while_swapping)

    def _make_gossip(self) -> GossipService:
        settings, identity = self.settings, self.identity
        assert identity.cluster_id is not None
        address = GossipAddress(settings.advertise, settings.gossip_port)
        member = NodeIdentity(
            identity.cluster_id, identity.node_id, self.config.record.name, address, identity.life
        )
        config = GossipConfig(
            member,
            addresses_path=settings.data_dir / "peers.json",
            adopt_transfer=self.transport.adopt,
        )
        return GossipService(config, rng=self.host.rng, log=self.log, keys=self.config.keyring)

    def _make_dns(self) -> NodeDns:
        cluster = self.config.cluster
        zone = ZoneConfig(self.identity.node_id, (cluster.range_cidr, cluster.vip_range_cidr))
        return NodeDns(
            ServerConfig(zone, (self.dns_address,), (self.config.record.subnet,)),
            DebouncedViewSource(self.gossip, self.clock),
            clock=self.clock,
            log=self.log,
            staying=HandoverPaths(self.settings.run_dir / "names", BRIDGE_PORTS_PATH),
            is_loaded=lambda: self.agent.has_adopted_containers and self.gossip.is_synchronized(),
            members_file=self.host.disk.path / "set-members.json",
        )

    def _make_session(self) -> Session:
        host = self.host
        parts = SessionDependencies(
            host.disk,
            self.agent,
            self.gossip,
            self._reporter,
            host.faults,
            host.clock,
            host.rng,
            host.log,
            self._describe_node,
            self._apply_config,
            self._relays.open,
            self._deliver_message,
        )
        return Session(host.session_settings, parts, self.identity, self.config)

    def _describe_node(self, life: int) -> NodeInfo:
        info = make_node_info(self.settings, self.identity, self.host_monitor, life)
        return replace(
            info,
            awaits_last_snapshots=self.awaits_last_snapshots,
            is_shutting_down=self.handover.is_requested,
            os_ids=self._os_ids,
            sends_directly=True,
            inspects_layers=True,
            missing_capabilities=self._missing_capabilities,
            lacks_return_path=self._lacks_return_path,
            has_public_ipv6=self._has_public_ipv6,
        )

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Fetch content from the leader."""
        return await self.session.fetch(project, ref)

    async def _apply_config(self, config: NodeConfig) -> None:
        """Apply the stored configuration, or a new one from the leader."""
        self.config = config
        contacts = (config.record.cluster_id, config.record.node_id, config.schedulers)
        await asyncio.to_thread(early_renewal.save_contacts, self.settings, *contacts)
        for feature in self._features:
            if feature.apply_config is not None:
                await feature.apply_config(config)

    async def _deliver_message(self, message: Down) -> None:
        for feature in self._features:
            receive = feature.messages.get(type(message))
            if receive is not None and (pending := receive(message)) is not None:
                await pending

    async def run(
        self, features: Sequence[Feature], shut_down: Callable[[], Awaitable[None]]
    ) -> None:
        """Run all loops until cancelled; they keep running during `shut_down`."""
        self._register(features)
        await early_renewal.renew_stored_leases(self.settings)
        await asyncio.to_thread(self.journals.load)
        await self.agent.load_stored_state()
        self.agent.set_cluster_id(self.cluster_id)
        await self.host_monitor.take_first_readings()
        self._os_ids = await asyncio.to_thread(read_os_ids)
        self._missing_capabilities = await asyncio.to_thread(self._probe_capabilities)
        self._lacks_return_path = not await self.network.supports_return_path()
        self._has_public_ipv6 = await asyncio.to_thread(has_public_ipv6)
        await self._apply_config(self.config)
        for feature in features:
            if feature.start is not None:
                await asyncio.to_thread(feature.start)
        await early_renewal.renew_stored_leases(self.settings)  # the engine may have been slow
        await self.agent.singletons.load_stored_leases()
        running = asyncio.create_task(self.supervisor.run(), name="loops")
        try:
            await asyncio.wait({running})
            running.result()
        except asyncio.CancelledError:
            await shut_down()
            raise
        finally:
            await cancel_and_wait(running)
            if not running.cancelled():
                running.exception()  # marked as retrieved; it was raised above
            for feature in features:
                if feature.stop is not None:
                    await asyncio.to_thread(feature.stop)
            await self.network.close()

    def _register(self, features: Sequence[Feature]) -> None:
        self._features = features
        clean_ups = [clean_up for feature in features for clean_up in feature.relay_clean_ups]
        add = self.supervisor.add
        add("agent", self.agent.run)
        add("session", self.session.run)
        add(
            "leases", partial(renew_overdue_leases, self.session, self.agent.singletons, self.clock)
        )
        add("relays", partial(self._relays.run, clean_ups))
        add("machine", self.host_monitor.run)
        add("engine", self._report_engine_changes)
        self._reporter.feature_loops.append(self._report_capability_changes)
        for feature in features:
            for name, loop in feature.loops.items():
                add(name, loop)
            for purpose, serve in feature.relays.items():
                self._relays.handlers[purpose] = partial(serve, self)
            self._reporter.feature_loops += feature.reports
        add("faults", self._collect_faults)

    async def _report_engine_changes(self) -> None:
        """Report changes of the Docker Engine to the leader."""
        await report_engine_changes(
            lambda: self.host_monitor.engine_info, self.session.reconnect, self.clock
        )

    def _probe_capabilities(self) -> tuple[str, ...]:
        has_directory = self.settings.pool is not None
        return self._prober.list_missing(*REPORTED_USES, has_pool_directory=has_directory)

    async def _report_capability_changes(self, send: SendToLeader) -> None:
        """Report what has changed since the stream's Hello, such as after an installation."""
        while True:
            await sleep_in_step(self.clock, CAPABILITY_POLL_INTERVAL_S)
            self._has_public_ipv6 = await asyncio.to_thread(has_public_ipv6)  # for the next Hello
            missing = await asyncio.to_thread(self._probe_capabilities)
            if missing != self._missing_capabilities:
                self._missing_capabilities = missing
                await send(UsageReport(False, missing_capabilities=MissingCapabilities(missing)))

    async def _collect_faults(self) -> None:
        """Collect the faults of gossip, network, DNS and clock."""
        faults, clock = self.host.faults, self.clock
        while True:
            gossip = {kind: text for kind, text in self.gossip.faults() if kind in FaultKind}
            faults.set_fault_messages("gossip", gossip)
            faults.replace_faults("network", self.network.list_faults())
            faults.replace_faults("dns", self.dns.problems())
            skew_message = self.session.clock_skew.describe_skew(
                clock.monotonic_s(), clock.unix_s()
            )
            faults.set_fault_messages(
                "clock", {FaultKind.CLOCK_OFF: skew_message} if skew_message else {}
            )
            await sleep_in_step(clock, FAULT_POLL_INTERVAL_S)


def _build_resolv_conf(task: TaskAssignment, template: TaskTemplate, server: str) -> str:
    container = template.container
    host = parse_resolv_conf(read_resolv_conf(RESOLV_CONF))
    return render_container_resolv_conf(
        (server,),
        task.slot.project,
        machine_search=host.search,
        machine_options=host.options,
        dns=container.dns,
        dns_search=container.dns_search,
        dns_opt=container.dns_opt,
    )
