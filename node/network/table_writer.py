"""Keeps the nftables table in sync with gossip and this node's tasks, batching the writes.

A task's start waits for its own entries. It may share their transaction with gossip's changes, but
it never waits for gossip's pause between writes, or for the closing of other tasks' connections.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import Clock
from dray.cluster.port_reports import ServicePorts
from dray.daemon.tasks import wait_for_first
from dray.errors import DrayError, FailedPrecondition
from dray.model import FactView
from dray.names import TaskId
from dray.node.interfaces import Discovery, NetworkConfig, NetworkPeer
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.observed import ObservedNetwork
from dray.node.network.core.plan import build_address_layout
from dray.node.network.core.table.admission import PortPolicy
from dray.node.network.core.table.egress import build_egress_entries
from dray.node.network.core.table.handover import TableHandover
from dray.node.network.core.table.moved_members import MovedMembers
from dray.node.network.core.table.state import NftEntries
from dray.node.network.faults import NetworkFaults
from dray.node.network.ipv6.node_ipv6 import NodeIpv6
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaims
from dray.node.network.linux.port_guard import PortGuard
from dray.node.network.moved_routes import MovedMemberRoutes
from dray.node.network.port_reports import PortReporter
from dray.node.network.worker import CoalescingRunner, SerialThreadWorker

WRITE_INTERVAL_MIN_S: Final = 0.05  # between two writes of the table, however often gossip changes
# Well below the time for which a withdrawn endpoint still serves.
WRITE_INTERVAL_MAX_S: Final = 0.25
# The share of time that is spent writing while gossip keeps changing.
WRITE_TIME_FRACTION_MAX: Final = 0.1
# While a program such as certbot has the port of a service that was stopped and runs again. Other
# ports wait for the periodic check, so that a program of the host which restarts keeps its own.
RECLAIM_INTERVAL_S: Final = 0.5
STARTUP_POLL_INTERVAL_S: Final = 1.0  # between checks of whether the table was started


class TableWriter:
    """Collects changes of the table and writes them; several at once are one transaction."""

    def __init__(
        self,
        claims: PortClaims,
        worker: SerialThreadWorker,
        faults: NetworkFaults,
        clock: Clock,
        handover_s: float,
        ipv6: NodeIpv6 | None = None,
        moved_routes: MovedMemberRoutes | None = None,
        run_dir: Path | None = None,
    ) -> None:
        """Write nothing yet.

        Args:
            claims: The ports that this node publishes.
            worker: Calls the balancer, one call at a time.
            faults: Gets those of the sources "table", "ipv6", "conntrack" and "port guard".
            handover_s: How long at most an earlier daemon's table is served as well.
            ipv6: Follows each write.
            moved_routes: Does so too.
            run_dir: For what lasts until the host reboots.
        """
        self._ipv6 = ipv6
        self._moved_routes = moved_routes
        self._route_problems: tuple[str, ...] = ()
        self.port_reporter = PortReporter(claims, clock)
        self._port_claims = claims
        self._worker = worker
        self._faults = faults
        self._clock = clock
        self._handover_timeout_s = handover_s
        self._firewall = Firewall(run_dir)
        self._config: NetworkConfig | None = None
        self._balancer: LoadBalancerTable | None = None
        self._view: FactView | None = None
        # While an earlier daemon's table is served as well.
        self._handover: TableHandover | None = None
        # Not written yet.
        self._pending_changes: deque[Callable[[LoadBalancerTable], None]] = deque()
        self._egress_entries: NftEntries = {}
        self._port_guard, self._port_policy = PortGuard(), PortPolicy()
        self._reclaim_at_s = math.inf
        self._scan_worker = SerialThreadWorker("network-conntrack")
        self._scan_lock = asyncio.Lock()
        self._write_lock = asyncio.Lock()
        self._coalesced_write = CoalescingRunner(self._write_changes, self._write_lock)

    def is_own_change(self, port: int) -> bool:
        """Return whether a netlink message reports a change made by this object."""
        return self._firewall.is_own_netlink_port(port)

    @property
    def is_started(self) -> bool:
        """Whether there is a table to change."""
        return self._balancer is not None

    async def supports_return_path(self) -> bool:
        """Return the result of `Firewall.supports_return_path`."""
        return await self._worker.run(self._firewall.supports_return_path)

    async def list_existing_table(self) -> str:
        """Return the table that an earlier daemon left, as nftables lists it; empty: none."""
        return await self._worker.run(self._firewall.list_table)

    async def start(
        self,
        config: NetworkConfig,
        tasks: Mapping[TaskId, AttachedTask],
        existing: str,
        moved: MovedMembers | None = None,
    ) -> None:
        """Load this node's tasks; keep the previous table's entries until the handover ends.

        Nothing is written before gossip has told of something, or `write` is called.
        """
        has_lists = await self._worker.run(self._firewall.supports_lists)
        has_return_path = await self.supports_return_path()
        self._config = config
        balancer = self._balancer = LoadBalancerTable(
            config,
            self._firewall,
            self._port_claims,
            self._clock,
            moved,
            has_lists=has_lists,
            has_return_path=has_return_path,
        )
        balancer.set_egress_sources(self._egress_entries)
        balancer.set_port_policy(self._port_policy)
        for task_id, task in tasks.items():
            balancer.set_task(task_id, task)
        if existing:
            self._handover = TableHandover(
                self._clock.monotonic_s(), timeout_s=self._handover_timeout_s
            )
            await self._worker.run(balancer.inherit_previous_table, existing)
        if self._view is not None:
            await self._apply_view(self._view)

    def stop(self) -> None:
        """Forget the table, which stays as it is, until the next `start`."""
        self._balancer, self._reclaim_at_s = None, math.inf

    async def configure(self, config: NetworkConfig) -> None:
        """Apply new peers or addresses; not written yet."""
        if config != self._config:
            async with self._write_lock:
                await self._worker.run(self._require_balancer().configure, config)
            self._config = config

    async def is_table_intact(self) -> bool:
        """Return whether the kernel's table is still what was last written."""
        return self._balancer is None or await self._worker.run(self._balancer.is_table_intact)

    async def rebuild_table(self) -> None:
        """Write the whole table again.

        Raises:
            DrayError: It was not written; what was there stands.
        """
        async with self._write_lock:
            balancer = self._require_balancer()
            await self._worker.run(balancer.set_port_policy, self._port_policy)
            await self._worker.run(balancer.rebuild_table)

    async def write(self, change: Callable[[LoadBalancerTable], None] | None = None) -> None:
        """Change what the table should hold, and write everything that has changed.

        Raises:
            DrayError: It was not written; the change is kept for the next time.
        """
        self._require_balancer()
        if change is not None:
            self._pending_changes.append(change)
        await self._coalesced_write.run_and_wait()

    async def follow_host(self, config: NetworkConfig, observed: ObservedNetwork) -> None:
        """Follow the host's source addresses and restrictions of ports from the next write on.

        Call it after `is_table_intact` or `list_existing_table`, which list the host's rules.

        Raises:
            DrayError: The host cannot be read.
        """
        self._egress_entries = build_egress_entries(observed.links, observed.routes)
        listing = await self._worker.run(self._firewall.list_host_rules)
        self._port_policy = await asyncio.to_thread(
            self._port_guard.sync, config, observed, listing
        )
        self._faults.replace_faults("port guard", self._port_guard.problems)

    async def set_task(self, task_id: TaskId, task: AttachedTask | None) -> None:
        """Write the entries of one of this node's tasks, or remove them; see `write`."""
        await self.write(lambda balancer: balancer.set_task(task_id, task))
        balancer = self._balancer
        if task and balancer and balancer.is_closing_connections_of(task.firewall_info.address):
            async with self._scan_lock:  # the scan would close the new container's too
                pass

    async def take_addresses_with_new_connections(self) -> frozenset[str]:
        """Return the watched addresses that received a connection since the last call.

        Raises:
            DrayError: They cannot be read.
        """
        return await self._worker.run(self._firewall.take_addresses_with_new_connections)

    def alive_peers(self, config: NetworkConfig) -> list[NetworkPeer]:
        """Return the other nodes that gossip reports as alive."""
        return [] if self._balancer is None else self._balancer.alive_peers(config)

    async def sync_with_gossip(self, discovery: Discovery) -> None:
        """Keep the table in step with gossip; runs forever.

        Raises:
            DrayError: The table could not be written; start it again.
        """
        sequence = -1
        while True:
            view = await self._wait_for_view_or_deadline(discovery, sequence)
            if view is None:
                await self._write_and_scan(self._run_due_write)
                continue
            sequence, self._view = view.sequence, view
            if self._balancer is None:
                await self._clock.sleep(STARTUP_POLL_INTERVAL_S)
                sequence = -1
            else:
                begin_s = self._clock.monotonic_s()
                await self._write_and_scan(partial(self._apply_view, view))
                elapsed_s = self._clock.monotonic_s() - begin_s
                pause_s = max(WRITE_INTERVAL_MIN_S, elapsed_s / WRITE_TIME_FRACTION_MAX)
                await self._clock.sleep(min(pause_s, WRITE_INTERVAL_MAX_S))

    async def _wait_for_view_or_deadline(
        self, discovery: Discovery, sequence: int
    ) -> FactView | None:
        """Return a newer view; None: a write is due before there is one."""
        due_at_s = min(
            math.inf if self._handover is None else self._handover.ends_at_s,
            math.inf if self._balancer is None else self._balancer.next_conntrack_scan_at_s,
            self._reclaim_at_s,
        )
        if due_at_s == math.inf:
            return await discovery.wait_view(sequence)
        remaining_s = due_at_s - self._clock.monotonic_s()
        results = await wait_for_first(
            discovery.wait_view(sequence), self._clock.sleep(remaining_s)
        )
        return results.get(0)

    async def _run_due_write(self) -> None:
        """End the handover, or write before a deferred scan and to claim ports again."""
        if self._handover is not None and self._clock.monotonic_s() >= self._handover.ends_at_s:
            await self.write(LoadBalancerTable.end_handover)
            self._handover = None
        else:
            await self.write()

    async def _write_and_scan(self, write: Callable[[], Awaitable[None]]) -> None:
        """Write, then close ended connections if that is due; tasks may write meanwhile."""
        async with self._scan_lock:
            await write()
            balancer = self._require_balancer()
            try:
                if self._clock.monotonic_s() >= balancer.next_conntrack_scan_at_s:
                    await self._scan_worker.run(balancer.close_ended_connections)
                    self._faults.replace_faults("conntrack", ())
            except DrayError as error:
                problem = f"connections to endpoints that are gone cannot be closed: {error}"
                self._faults.replace_faults("conntrack", (problem,))
            if balancer.next_conntrack_scan_at_s == math.inf:
                self._faults.replace_faults("conntrack", ())

    async def _apply_view(self, view: FactView) -> None:
        if self._handover is not None and self._config is not None:
            node_id = self._config.node_id
            peers = {peer.node_id for peer in self._config.peers} - {node_id}
            now_s = self._clock.monotonic_s()
            self._handover = self._handover.updated_with_view(view, node_id, peers, now_s)
        await self.write(partial(LoadBalancerTable.set_view, view=view))

    async def _write_changes(self) -> None:
        balancer = self._require_balancer()

        def write() -> tuple[tuple[str, ...], tuple[ServicePorts, ...]]:
            while self._pending_changes:
                self._pending_changes.popleft()(balancer)
            balancer.set_egress_sources(self._egress_entries)
            balancer.set_port_policy(self._port_policy)
            balancer.write_changes()
            if self._moved_routes is not None and self._config is not None:
                layout = build_address_layout(self._config)
                self._route_problems = self._moved_routes.sync(balancer.moved_members, layout)
            if self._ipv6 is None or self._config is None:
                return (), balancer.list_service_ports({})
            problems = self._ipv6.sync(self._config, balancer, self._firewall.nft_client)
            return problems, balancer.list_service_ports(self._ipv6.port_refusals)

        def awaits_released_port() -> bool:
            is_refused = self._port_claims.has_released(balancer.list_refused_claims())
            return is_refused or (self._ipv6 is not None and self._ipv6.awaits_released_port)

        try:
            (ipv6_problems, ports), is_awaiting = await self._worker.run(
                lambda: (write(), awaits_released_port())
            )
        except DrayError as error:
            self._faults.replace_faults("table", (str(error),))
            raise
        delay_s = RECLAIM_INTERVAL_S if is_awaiting else math.inf
        self._reclaim_at_s = self._clock.monotonic_s() + delay_s
        self._faults.replace_faults("table", balancer.problems() + self._route_problems)
        self._faults.replace_faults("ipv6", ipv6_problems)
        self._faults.replace_refusals(ports)
        self.port_reporter.record_write(ports, self._port_policy.default_address)

    def _require_balancer(self) -> LoadBalancerTable:
        if self._balancer is None:
            raise FailedPrecondition("the node's network is not ready yet", retryable=True)
        return self._balancer

    async def close(self) -> None:
        """Stop the nftables helper process; the table stays as it is."""
        self._scan_worker.close()
        await asyncio.to_thread(self._firewall.close)
