"""Keeps the table `ip6 dray` and the host's IPv6 routing in step with the IPv4 table."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence, Set
from pathlib import Path

from dray.errors import DrayError
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.observed import parse_nft_chains
from dray.node.network.core.plan import build_address_layout
from dray.node.network.core.table.ipv6 import (
    TABLE6,
    list_mirrored_sets,
    render_member_changes,
    render_table6,
)
from dray.node.network.core.table.isolation import TaskFirewallInfo
from dray.node.network.ipv6 import host
from dray.node.network.linux.nft import NftClient

__all__ = ["ContainerRouter"]


class ContainerRouter:
    """Routes the containers' IPv6 traffic, from the node's first such task on. Calls block.

    Attributes:
        isolated_addresses: The tasks' addresses that the kernel's table filters.
        problems: A message for each current problem.
    """

    def __init__(self, run_dir: Path) -> None:
        """Change nothing yet."""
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
