"""Connects this host to the overlay network, and repairs its configuration when it drifts.

`OverlayNetwork` implements `NodeNetwork`. The pure `plan_network_repairs` computes the repairs,
`linux` and the Docker Engine apply them, `TaskAddressManager` attaches tasks, and `TableWriter`
maintains the nftables table. It has two loops: `keep` reconciles the host, and `follow` applies
gossip updates.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.node_messages import EncryptionReport
from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.machine.core.ranges import describe_static_ip_conflicts
from dray.machine.tools import CommandFailed
from dray.model import (
    Fault,
    NetworkMode,
    ProjectParts,
    PublishedPort,
    PublishMode,
    ServiceKey,
    SlotKey,
    TaskAssignment,
    TaskTemplate,
)
from dray.names import GUEST_PROJECT, TaskId
from dray.node.core.running_requests import TcpConnection
from dray.node.interfaces import (
    AttachRefused,
    Discovery,
    NetworkConfig,
    NetworkPeer,
    TaskNetworkAttachment,
)
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.check_triggers import (
    BRIDGE_JOIN_TIMEOUT_S,
    INTERVAL_MIN_S,
    CheckBackoff,
)
from dray.node.network.core.ipv6_plan import wants_ipv6
from dray.node.network.core.observed import (
    GUEST_VETH_PREFIX,
    ObservedNetwork,
    find_detached_container_veths,
    find_unbridged_veths,
)
from dray.node.network.core.plan import (
    RepairPlan,
    build_address_layout,
    desired_docker_network,
    plan_network_repairs,
    plan_peer_changes,
    to_host_routes,
)
from dray.node.network.core.steps import RepairStepKind
from dray.node.network.core.table.handover import HANDOVER_MAX_S
from dray.node.network.core.table.isolation import TaskFirewallInfo
from dray.node.network.core.table.ruleset import BRIDGE_NAME, TUNNEL_NAME, AddressLayout
from dray.node.network.core.wireguard import get_interface_name, list_key_numbers
from dray.node.network.docker_network import DockerNetworkClient
from dray.node.network.encryption import TunnelEncryption
from dray.node.network.faults import NetworkFaults
from dray.node.network.ipv6.host import is_ipv6_enabled
from dray.node.network.ipv6.node_ipv6 import ContainerConnector, NodeIpv6
from dray.node.network.linux import kernel
from dray.node.network.linux.bridge_ports import detach_legacy_bpf
from dray.node.network.linux.container_sockets import (
    count_open_connections,
    is_listening,
    list_inbound_connections,
)
from dray.node.network.linux.kernel import add_tunnel_to_trusted_zone
from dray.node.network.linux.kernel_events import NetworkWatcher
from dray.node.network.linux.port_claims import PortClaims
from dray.node.network.moved_routes import MovedMemberRoutes
from dray.node.network.peer_paths import PeerPathMonitor
from dray.node.network.table_writer import TableWriter
from dray.node.network.task_addresses import ResolvConfRenderer, TaskAddressManager
from dray.node.network.worker import SerialThreadWorker
from dray.node.runtime.interface import ContainerNetwork

CHECK_PERIOD_S: Final = 30.0  # between checks of the host while nothing changes
REPAIR_PASSES_MAX: Final = 4  # check-and-repair passes; a later one sees the earlier ones' results
LOGGED_REPAIRS_MAX: Final = 32  # repairs of one pass that are logged


class OverlayNetwork:
    """The host's part of the overlay network; see `dray.node.interfaces.NodeNetwork`."""

    def __init__(
        self,
        directory: Path,
        engine: DockerNetworkClient,
        *,
        clock: Clock,
        log: Logger,
        resolv_conf: ResolvConfRenderer | None = None,
        handover_max_s: float = HANDOVER_MAX_S,
        run_dir: Path | None = None,
    ) -> None:
        """Create the object without reading or changing the host.

        Args:
            directory: The directory for addresses and the containers' resolv.conf files.
            clock: For address quarantine, fault times and the loops.
            resolv_conf: Generates the containers' resolv.conf; None: Docker's own is used.
            handover_max_s: Maximum time to keep the previous daemon's table entries.
            run_dir: For what lasts until the host reboots; None: `directory`.
        """
        self._docker_networks = engine
        self._clock = clock
        self._log = log
        self._faults = NetworkFaults(clock, log)
        self._host_worker = SerialThreadWorker("network-machine")
        self._table_worker = SerialThreadWorker("network-table")
        self._file_worker = SerialThreadWorker("network-files")
        self._port_claims = PortClaims()
        self._ipv6 = NodeIpv6(run_dir or directory, self._port_claims)
        self._ipv6_connector = ContainerConnector(self._ipv6.router, self._faults)
        self._moved_routes = MovedMemberRoutes((run_dir or directory) / "moved-members.json")
        self._table_writer = TableWriter(
            self._port_claims,
            self._table_worker,
            self._faults,
            clock,
            handover_max_s,
            self._ipv6,
            self._moved_routes,
            run_dir or directory,
        )
        self.port_reporter = self._table_writer.port_reporter
        self._task_addresses = TaskAddressManager(
            directory, self._port_claims, self._table_writer, self._file_worker, clock, resolv_conf
        )
        self._peer_monitor = PeerPathMonitor(clock.monotonic_s())
        self.encryption = TunnelEncryption(directory, self._host_worker, self._faults, clock, log)
        self._wanted_config: NetworkConfig | None = None
        self._config: NetworkConfig | None = None
        self._is_ready = False  # a check has succeeded since the node got its subnet
        self.was_ready = asyncio.Event()
        self._bridge: tuple[int, int] | None = None  # its index and MTU at the last clean check
        self._repair_lock = asyncio.Lock()
        self._repair_count = 0  # checks that found a problem
        # Time that checks slept for starting containers; not work.
        self._bridge_join_wait_total_s = 0.0

    # ---- repairs ---------------------------------------------------------------------------------

    async def ensure(self, config: NetworkConfig) -> None:
        """Configure and repair the host's network; see `NodeNetwork.ensure`."""
        self._wanted_config = config
        await self._ensure_wanted_config()

    async def _ensure_wanted_config(self) -> None:
        """Apply the newest configuration, which may have changed while a check waited."""
        async with self._repair_lock:
            before, config = self._config, self._wanted_config
            assert config is not None
            await self.encryption.ensure(config)  # first: a new tunnel must not send plain text
            await self._adopt_config(config)
            try:
                if before is None or not await self._try_apply_peer_changes(before, config):
                    await self._repair_until_clean(config)
            except DrayError as error:
                self._faults.replace_faults("repair", (str(error),))
                raise
            self._faults.replace_faults("repair", ())
            self._is_ready = True
            self.was_ready.set()
            await self._ipv6_connector.retry(self._task_addresses.tasks)

    async def _adopt_config(self, config: NetworkConfig) -> None:
        """Adopt a configuration; the following repair applies it to the host."""
        if self._task_addresses.subnet != config.subnet:
            await self._task_addresses.load_subnet(config.subnet)
            self._is_ready = False
            self._table_writer.stop()
        if self._table_writer.is_started:
            await self._table_writer.configure(config)
        else:
            await self._host_worker.run(detach_legacy_bpf)
            existing = await self._table_writer.list_existing_table()
            layout = build_address_layout(config)
            moved = await self._table_worker.run(self._moved_routes.load, layout)
            self._task_addresses.reclaim_host_ports()
            # Gossip may have the table written before the first check has read the host.
            observed = await self._host_worker.run(kernel.read_network_state)
            await self._table_writer.follow_host(config, observed)
            await self._table_writer.start(config, self._task_addresses.tasks, existing, moved)
        self._config = config

    async def _try_apply_peer_changes(self, before: NetworkConfig, config: NetworkConfig) -> bool:
        """Change the entries of peers that came, went or moved; False: a repair is needed.

        This does not check the host, which takes many times as long; `keep` does so later.
        """
        if not self._is_healthy() or config == before:
            return False
        steps = await self._host_worker.run(
            plan_peer_changes, before, config, self._peer_monitor.path_mtus_by_subnet
        )
        if steps is None:
            return False
        try:
            await self._host_worker.run(kernel.apply_steps, steps)
        except CommandFailed:
            return False  # something has changed the host since the last check
        await self._table_writer.write()
        return True

    async def _repair_until_clean(self, config: NetworkConfig) -> None:
        """Check and repair until no problem is left.

        Raises:
            DrayError: Something could not be repaired, or only a person can.
        """
        for _ in range(REPAIR_PASSES_MAX):
            observed = await self._read_network_state()
            self._peer_monitor.load_observed_mtus(observed)
            await self._table_writer.follow_host(config, observed)
            repair_plan = await self._host_worker.run(
                plan_network_repairs, config, observed, self._peer_monitor.path_mtus_by_subnet
            )
            if repair_plan.blocking_problems:
                raise FailedPrecondition("; ".join(repair_plan.blocking_problems))
            if not repair_plan.steps:
                break
            self._repair_count += 1
            problems = list(dict.fromkeys(step.problem for step in repair_plan.steps))
            for problem in problems[:LOGGED_REPAIRS_MAX]:
                self._log.info("repairing network", reason=problem)
            await self._apply_plan(config, repair_plan)
        else:
            raise CommandFailed(f"{repair_plan.steps[0].problem}, and repairing it did not help")
        if repair_plan.transient_problems:
            raise Unavailable("; ".join(repair_plan.transient_problems))
        if observed.docker_network is not None:
            self._bridge = (observed.links[BRIDGE_NAME].index, observed.docker_network.mtu)
        await self._table_writer.write()

    async def _apply_plan(self, config: NetworkConfig, repair_plan: RepairPlan) -> None:
        # First: an engine with the nftables backend wants a host that forwards packets.
        await self._host_worker.run(kernel.apply_steps, repair_plan.steps)
        for step in repair_plan.steps:
            if step.kind is RepairStepKind.REMOVE_DOCKER_NETWORK:
                await self._docker_networks.remove()
            elif step.kind is RepairStepKind.CREATE_DOCKER_NETWORK:
                await self._docker_networks.create(
                    desired_docker_network(config, int(step.command))
                )
        if any(step.kind is RepairStepKind.REBUILD_NFT_TABLE for step in repair_plan.steps):
            await self._table_writer.rebuild_table()

    async def _read_network_state(self) -> ObservedNetwork:
        """Read the state of the kernel, the table and the engine."""
        observed = await self._host_worker.run(kernel.read_network_state)
        observed = replace(observed, is_nft_table_intact=await self._table_writer.is_table_intact())
        try:
            network = await self._docker_networks.inspect_network()
            is_open = network is not None and network.is_nat_unprotected
            supports_unprotected = is_open or await self._docker_networks.supports_nat_unprotected()
            # Only newer engines have these chains, and they do not affect an open network.
            chains = (
                {}
                if is_open or not supports_unprotected
                else await self._host_worker.run(kernel.read_docker_nft_chains)
            )
            unbridged = (
                find_detached_container_veths(
                    observed.links, await self._find_container_veths(observed)
                )
                if network
                else ()
            )
        except DrayError:  # the state records it
            return replace(observed, is_engine_reachable=False)
        observed = replace(
            observed, docker_chains=chains, supports_nat_unprotected=supports_unprotected
        )
        return replace(observed, docker_network=network, detached_veths=unbridged)

    async def _find_container_veths(self, observed: ObservedNetwork) -> Collection[int]:
        """Return the containers' host interface indexes, if some interface stays unbridged.

        The query is expensive, and every starting container is briefly unbridged, so it waits
        first.
        """
        unbridged = find_unbridged_veths(observed.links)
        if unbridged:
            await self._clock.sleep(BRIDGE_JOIN_TIMEOUT_S)
            self._bridge_join_wait_total_s += BRIDGE_JOIN_TIMEOUT_S
            if await self._host_worker.run(kernel.is_any_still_unbridged, unbridged):
                guests = (link for link in unbridged if link.name.startswith(GUEST_VETH_PREFIX))
                return {link.index for link in guests}.union(
                    await self._docker_networks.list_veth_indexes()
                )
        return ()

    async def supports_return_path(self) -> bool:
        """Return whether peers may forward connections here with the client's own address."""
        return await self._table_writer.supports_return_path()

    async def diagnose(self) -> RepairPlan:
        """Return the current problems of the host's network, without repairing them.

        Raises:
            FailedPrecondition: The node has not been told of its network yet.
            DrayError: The host cannot be checked: a tool is missing …
        """
        if self._config is None:
            raise FailedPrecondition(
                "the node has not received its network configuration yet",
                hint="the leader sends it",
            )
        return plan_network_repairs(
            self._config, await self._read_network_state(), self._peer_monitor.path_mtus_by_subnet
        )

    # ---- the loops -------------------------------------------------------------------------------

    async def keep(self) -> None:
        """Check and repair whenever the host's network changes, and periodically; forever."""
        with NetworkWatcher(self._table_writer.is_own_change) as changes:
            await wait_for_first(self._keep_host(changes), self._keep_wireguard(changes))

    async def _keep_wireguard(self, changes: NetworkWatcher) -> None:
        """Repair WireGuard without the backoff: behind NAT, the leases of singletons need it."""
        while True:
            await changes.wait_for_wireguard_deletion()
            await self.encryption.repair()
            await self._clock.sleep(INTERVAL_MIN_S)

    async def _keep_host(self, changes: NetworkWatcher) -> None:
        interval = CheckBackoff()
        while True:
            is_calm = not changes.has_changes
            await changes.wait_for_change(self._next_check_delay_s())
            begin_s, repairs = (
                self._clock.monotonic_s() - self._bridge_join_wait_total_s,
                self._repair_count,
            )
            if self._config is not None:
                await self._run_periodic_check(self._config)
            elapsed_s = self._clock.monotonic_s() - self._bridge_join_wait_total_s - begin_s
            is_well = self._is_healthy() and self._repair_count == repairs
            await self._clock.sleep(
                interval.next_delay_s(elapsed_s, is_calm=is_calm, is_well=is_well)
            )

    async def follow(self, discovery: Discovery) -> None:
        """Keep the nftables table in step with gossip; see `TableWriter.sync_with_gossip`."""
        await self._table_writer.sync_with_gossip(discovery)

    def _is_healthy(self) -> bool:
        """Return whether the last check succeeded."""
        return self._is_ready and not self._faults.has_faults("repair")

    def _next_check_delay_s(self) -> float:
        """Return the seconds until the next check if nothing changes."""
        test_s = self._peer_monitor.next_probe_at_s - self._clock.monotonic_s()
        return min(test_s, CHECK_PERIOD_S) if test_s > 0 else CHECK_PERIOD_S

    async def _run_periodic_check(self, config: NetworkConfig) -> None:
        """Check everything once; a failure is a fault, and the next check tries again."""
        await self.repair()
        await self._table_worker.run(self._ipv6.request_check)
        with contextlib.suppress(DrayError):  # reported as a fault of the node
            await self._table_writer.write(LoadBalancerTable.retry_port_claims)
        await self._configure_firewalld(config)
        if self._clock.monotonic_s() >= self._peer_monitor.next_probe_at_s:
            with log_failure(self._log, "peers not probed", DrayError):
                await self._probe_peer_paths(config)

    async def _configure_firewalld(self, config: NetworkConfig) -> None:
        """Let firewalld accept the tunnel's packets; a failure does not hold up the network."""
        try:
            for name in (
                TUNNEL_NAME,
                *map(get_interface_name, list_key_numbers(config.encryption)),
            ):
                await self._host_worker.run(add_tunnel_to_trusted_zone, name)
        except DrayError as error:
            self._faults.replace_faults(
                "firewalld", (f"firewalld rejects containers' packets: {error}",)
            )
        else:
            self._faults.replace_faults("firewalld", ())

    async def _probe_peer_paths(self, config: NetworkConfig) -> None:
        """Report peers that do not answer through the tunnel, or not to large packets."""
        mtus = self._peer_monitor.path_mtus_by_subnet
        await self._peer_monitor.probe_peers(config, self._alive_peers(), self._clock.monotonic_s())
        self._faults.replace_silent_peers(self._peer_monitor.unreachable_messages)
        self._faults.replace_faults("size", self._peer_monitor.describe_mtu_problems(config))
        if mtus != self._peer_monitor.path_mtus_by_subnet:
            await self._ensure_wanted_config()

    async def build_encryption_report(self) -> EncryptionReport | None:
        """Return how far the node is with the cluster's encryption; None: nothing to report yet."""
        if not self._is_ready:  # the peers to test are not known
            return None
        return await self.encryption.build_report(self._alive_peers)

    async def unreachable_peers(self) -> list[str]:
        """Return a sentence for every living peer that does not answer through the tunnel."""
        if self._config is None:
            return []
        return await self._peer_monitor.ping_and_describe_unreachable(
            self._config, self._alive_peers()
        )

    def _alive_peers(self) -> list[NetworkPeer]:
        if self._config is None or not self._is_ready:
            return []
        return self._table_writer.alive_peers(self._config)

    # ---- tasks -----------------------------------------------------------------------------------

    async def attach(
        self,
        task: TaskAssignment,
        template: TaskTemplate,
        parts: ProjectParts,
        ports: tuple[PublishedPort, ...] = (),
    ) -> TaskNetworkAttachment | AttachRefused:
        """Take addresses for a task; see `NodeNetwork.attach`."""
        if template.network_mode is not NetworkMode.CLUSTER:
            return _attach_non_cluster_mode(template)
        if not self._is_ready:
            reasons = "; ".join(fault.message for fault in self.list_faults())
            message = "the node's network is not ready yet"
            return AttachRefused(f"{message}: {reasons}" if reasons else message, retryable=True)
        static = [
            attachment.ipv4_address for attachment in template.networks if attachment.ipv4_address
        ]
        if static:
            routes = to_host_routes(await self._host_worker.run(kernel.read_routes))
            # These have no neighbours; `dray import compose` keeps them for the way back.
            unused = await self._host_worker.run(kernel.list_unused_docker_bridges)
            routes = [route for route in routes if route.device not in unused]
            if conflicts := describe_static_ip_conflicts(static, routes):
                return AttachRefused("; ".join(conflicts))
        range6 = self._config.range6_cidr if self._config else ""
        if not range6 and any(p.mode is PublishMode.HOST and ":" in p.host_ip for p in ports):
            return AttachRefused(
                "a port has an IPv6 address: run `dray cluster network ipv6 on`", True
            )
        has_ipv6 = range6 and wants_ipv6(template, parts) and is_ipv6_enabled()
        return await self._task_addresses.attach(
            task, template, parts, ports, range6 if has_ipv6 else ""
        )

    async def repair(self) -> None:
        """Check the host's network now; a failure is reported as a fault of the node."""
        with contextlib.suppress(DrayError):  # the periodic check retries and reports it
            await self._ensure_wanted_config()

    async def ensure_bridge(self) -> int:
        """Return the containers' MTU, once the bridge works: a prune may just have removed it.

        Raises:
            DrayError: It could not be repaired.
        """
        with contextlib.suppress(OSError):  # there is no bridge
            if self._bridge and self._bridge[0] == socket.if_nametoindex(BRIDGE_NAME):
                return self._bridge[1]
        await self._ensure_wanted_config()
        if self._bridge is None:
            raise Unavailable("the node's network is not ready yet")
        return self._bridge[1]

    def get_address_layout(self) -> AddressLayout:
        """Return the addresses of the node and the cluster; call it once `was_ready`."""
        assert self._config is not None
        return build_address_layout(self._config)

    async def attach_guest(
        self, task_id: TaskId, service: ServiceKey, networks: tuple[str, ...], mac_address: str
    ) -> TaskFirewallInfo:
        """Admit a plain container; see `TaskAddressManager.attach_guest`."""
        return await self._task_addresses.attach_guest(task_id, service, networks, mac_address)

    async def release_guests(self, kept: Collection[TaskId]) -> None:
        """Give back the addresses of all other plain containers."""
        for task_id, task in tuple(self._task_addresses.tasks.items()):
            if task.service.project == GUEST_PROJECT and task_id not in kept:
                await self._task_addresses.release(task_id)

    async def connect_ipv6(self, task_id: TaskId, pid: int) -> None:
        """Add its IPv6 address to a running container; see `NodeNetwork.connect_ipv6`."""
        task = self._task_addresses.tasks.get(task_id) if self._is_ready else None
        await self._ipv6_connector.connect(task_id, pid, task)

    async def adopt_addresses(self, task_id: TaskId, address: str, address6: str) -> None:
        """Take the addresses that a running container holds; see `NodeNetwork.adopt_addresses`."""
        await self._task_addresses.adopt(task_id, address)

    def reserve_addresses(
        self, members: Mapping[SlotKey, Sequence[TaskId]]
    ) -> Mapping[SlotKey, str]:
        """Reserve the addresses of members; see `NodeNetwork.reserve_addresses`."""
        return self._task_addresses.reserve(members)

    async def release_addresses(self, task_id: TaskId) -> None:
        """Give a task's addresses back; see `NodeNetwork.release_addresses`."""
        self._ipv6_connector.forget(task_id)
        await self._task_addresses.release(task_id)

    async def release_host_ports(self, task_id: TaskId) -> None:
        """Give a stopped task's ports back; see `NodeNetwork.release_host_ports`."""
        self._ipv6_connector.forget(task_id)
        await self._task_addresses.release_ports(task_id)

    async def count_connections(self, pid: int) -> int:
        """Count the open connections to a container; see `NodeNetwork.count_connections`."""
        return await self._host_worker.run(count_open_connections, pid)

    async def list_connections(self, pid: int) -> list[TcpConnection]:
        """Return the open connections to a container; see `NodeNetwork.list_connections`."""
        return await self._host_worker.run(list_inbound_connections, pid)

    async def is_listening(self, pid: int) -> bool:
        """Return whether a container takes connections; see `NodeNetwork.is_listening`."""
        return await self._host_worker.run(is_listening, pid)

    async def watch_addresses(self, watched: Mapping[str, bool]) -> None:
        """Watch connections to containers; see `NodeNetwork.watch_addresses`."""
        await self._table_writer.write(
            partial(LoadBalancerTable.set_watched_addresses, watched=watched)
        )

    async def hold_connections(self, absent: frozenset[str], starting: frozenset[str]) -> None:
        """Make connections wait; see `NodeNetwork.hold_connections`."""
        await self._table_writer.write(lambda table: table.set_held_addresses(absent, starting))

    async def pop_contacted_addresses(self) -> frozenset[str]:
        """Return the addresses that were contacted; see `NodeNetwork.pop_contacted_addresses`."""
        return await self._table_writer.take_addresses_with_new_connections()

    def set_floating_addresses(self, addresses: frozenset[str]) -> None:
        """Allow published ports on these addresses, also while another node has them."""
        self._port_claims.floating_addresses = addresses

    def list_faults(self) -> tuple[Fault, ...]:
        """Return the current faults of the host's network."""
        return self._faults.list_faults()

    async def close(self) -> None:
        """Release resources. Containers, tunnels and the table stay as they are."""
        self._port_claims.close()
        self._host_worker.close()
        self._table_worker.close()
        self._file_worker.close()
        await self._table_writer.close()
        await self._docker_networks.close()


def _attach_non_cluster_mode(template: TaskTemplate) -> TaskNetworkAttachment | AttachRefused:
    """Return the attachment of a container that does not use the cluster network."""
    mode = template.network_mode
    if mode is NetworkMode.HOST:
        return TaskNetworkAttachment(ContainerNetwork("host"))
    if mode is NetworkMode.NONE:
        return TaskNetworkAttachment(ContainerNetwork("none"))
    if mode is NetworkMode.CONTAINER:
        return TaskNetworkAttachment(ContainerNetwork(f"container:{template.network_mode_target}"))
    return AttachRefused(
        f"network_mode service:{template.network_mode_target}: the container that shares "
        "its network is not known"
    )
