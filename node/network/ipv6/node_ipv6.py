"""Keeps the node's IPv6 proxy, routing and container addresses in step with its IPv4 table."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Mapping, Sequence, Set
from pathlib import Path

from dray.cluster.port_reports import PortRefusal
from dray.errors import DrayError, Unavailable
from dray.names import TaskId
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.observed import parse_nft_chains
from dray.node.network.core.plan import build_address_layout
from dray.node.network.core.table.ipv6 import (
    TABLE6,
    list_mirrored_sets,
    render_member_changes,
    render_table6,
)
from dray.node.network.core.table.isolation import TaskFirewallInfo
from dray.node.network.faults import NetworkFaults
from dray.node.network.ipv6 import host
from dray.node.network.ipv6.host import configure_container, undo_changes
from dray.node.network.ipv6.proxy import PortProxyClient, stop_port_proxy
from dray.node.network.linux.nft import NftClient
from dray.node.network.linux.port_claims import PortClaims


class NodeIpv6:
    """The node's IPv6 side; its failures never hold up IPv4. Calls must not overlap."""

    def __init__(self, run_dir: Path, claims: PortClaims) -> None:
        self._port_claims = claims
        self._proxy = PortProxyClient(run_dir, host.filter_proxy_ports)
        self.router = ContainerRouter(run_dir)

    @property
    def port_refusals(self) -> dict[str, tuple[PortRefusal, ...]]:
        """The ports on IPv6 addresses that the last `sync` could not bind, by service."""
        return self._proxy.refusals

    @property
    def awaits_released_port(self) -> bool:
        """Whether another program still has the IPv6 side of a port that this node has given up."""
        return self._port_claims.has_released(self._proxy.refused_claims)

    def request_check(self) -> None:
        """Make the next `sync` check everything, not only what has changed."""
        self._proxy.invalidate()
        self.router.invalidate()

    def sync(
        self, config: NetworkConfig, balancer: LoadBalancerTable, nft: NftClient
    ) -> tuple[str, ...]:
        """Follow a write of the IPv4 table; return a message for each problem."""
        is_on = bool(config.range6_cidr)
        self.router.sync(config, balancer, nft)
        owners = {
            claim: owner
            for claim, owner in (self._port_claims.list_owners() if is_on else {}).items()
            if claim.host_ip or not balancer.get_default_address(owner.partition("/")[0])
        }
        if self.awaits_released_port:
            self._proxy.invalidate()
        self._proxy.sync(
            owners,
            keeps_others=is_on and balancer.is_handing_over,
            backends={} if self.router.problems else balancer.list_ipv6_backends(owners),
        )
        return (*self._proxy.problems, *self.router.problems)


def remove_ipv6(run_dir: Path) -> None:
    """Remove what `NodeIpv6` has added to the host."""
    stop_port_proxy(run_dir)
    host.filter_proxy_ports(())
    undo_changes(run_dir)


class ContainerRouter:
    """Routes the containers' IPv6 traffic, from the node's first such task on. Calls block.

    Attributes:
        isolated_addresses: The tasks' addresses that the kernel's table filters.
        problems: A message for each current problem.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._changes: host.HostChanges | None = None
        self._checked_config: NetworkConfig | None = None
        self._table = ""  # the commands that last replaced it
        self._chains: dict[str, str] = {}
        self._members: Mapping[str, Set[str]] = {}
        self.isolated_addresses: frozenset[str] = frozenset()
        self.problems: tuple[str, ...] = ()

    def invalidate(self) -> None:
        """Make the next `sync` check the host."""
        self._checked_config = None

    def sync(self, config: NetworkConfig, balancer: LoadBalancerTable, nft: NftClient) -> None:
        """Follow a write of the IPv4 table. Failures are in `problems` afterwards."""
        tasks = balancer.list_ipv6_tasks()
        is_check_due = config != self._checked_config or bool(tasks and not self._changes)
        self._checked_config = config
        try:
            if is_check_due:
                self._check_everything(config, tasks, balancer, nft)
            elif self._changes is not None:
                self._write_table(config, tasks, balancer, nft)
        except (DrayError, OSError) as error:
            self.problems = (f"IPv6 for containers is not working: {error}",)

    def _check_everything(
        self,
        config: NetworkConfig,
        tasks: Sequence[TaskFirewallInfo],
        balancer: LoadBalancerTable,
        nft: NftClient,
    ) -> None:
        # Containers keep their addresses when the cluster switches IPv6 off.
        recorded = host.read_changes(self._run_dir)
        range6 = recorded.range6 if recorded else ""
        if tasks:
            range6 = str(ipaddress.IPv6Network((tasks[0].address6, 96), strict=False))
        self._changes = None
        if range6 and host.is_ipv6_enabled():
            self._changes = host.record_changes(self._run_dir, range6)
            if _list_chains(nft) != self._chains:
                self._table = ""
            self._write_table(config, tasks, balancer, nft)
            host.configure_router(self._changes, build_address_layout(config).gateway_cidr)
            host.configure_tunnel(range6)
        self.problems = ()

    def _write_table(
        self,
        config: NetworkConfig,
        tasks: Sequence[TaskFirewallInfo],
        balancer: LoadBalancerTable,
        nft: NftClient,
    ) -> None:
        assert self._changes is not None
        range6 = self._changes.range6
        table = render_table6(build_address_layout(config), range6, tasks, self._changes.uplinks)
        members = balancer.list_set_members(list_mirrored_sets(tasks))
        is_replaced, self._table = table != self._table, ""  # after a failure it is replaced
        if is_replaced:
            nft.replace_table(TABLE6, table + render_member_changes(range6, {}, members))
            self._chains = _list_chains(nft)
        elif changes := render_member_changes(range6, self._members, members):
            nft.run_transaction(changes)
        self._table, self._members = table, members
        self.isolated_addresses = frozenset(task.address6 for task in tasks)


def _list_chains(nft: NftClient) -> dict[str, str]:
    return parse_nft_chains(nft.run_list_command("list ruleset ip6", with_elements=False), TABLE6)


class ContainerConnector:
    """The containers that still lack their IPv6 address; a failure is a fault of the node."""

    def __init__(self, router: ContainerRouter, faults: NetworkFaults) -> None:
        self._router = router
        self._faults = faults
        self._pending_pids: dict[TaskId, int] = {}
        self._errors: dict[TaskId, str] = {}

    async def connect(self, task_id: TaskId, pid: int, task: AttachedTask | None) -> None:
        """Add a task's address to its container; without `task` it is left to `retry`."""
        self._pending_pids[task_id] = pid
        if task is None:
            return
        info = task.firewall_info
        try:
            if info.address6 in self._router.isolated_addresses:
                await asyncio.to_thread(configure_container, pid, info.address, info.address6)
            elif info.address6:
                raise Unavailable("the node's IPv6 filter is not ready")
        except (DrayError, OSError) as error:
            name = f"{task.service.project}/{task.service.service}"
            self._errors[task_id] = f"a container of {name} has no IPv6 address: {error}"
            self._faults.replace_faults("container ipv6", self._errors.values())
        else:
            if self._pending_pids.get(task_id) == pid:
                self.forget(task_id)

    async def retry(self, tasks: Mapping[TaskId, AttachedTask]) -> None:
        """Connect the containers that are still waiting."""
        for task_id in list(self._pending_pids):
            if pid := self._pending_pids.get(task_id):
                await self.connect(task_id, pid, tasks.get(task_id))

    def forget(self, task_id: TaskId) -> None:
        """Stop retrying for a task."""
        self._pending_pids.pop(task_id, None)
        if self._errors.pop(task_id, ""):
            self._faults.replace_faults("container ipv6", self._errors.values())
