"""Runs the load balancer on a firewall that records its writes."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from dray.clock import ManualClock
from dray.machine.tools import CommandFailed
from dray.model import Fact, FactKey, FactVersion, Health, Member, MemberState, ServiceKey
from dray.node.gossip.core.facts.packing import encode_service_facts, service_fact_name
from dray.node.gossip.core.facts.store import FactStore
from dray.node.interfaces import NetworkConfig
from dray.node.network.balancer import LoadBalancerTable
from dray.node.network.core.attachments import AttachedTask
from dray.node.network.core.table.isolation import TaskFirewallInfo, derive_mac_address
from dray.node.network.core.table.load_balancing import NodePort
from dray.node.network.core.table.state import NftTableState
from dray.node.network.linux.firewall import Firewall
from dray.node.network.linux.port_claims import PortClaims
from tests.unit.node.network.builders import LAYOUT, VIP, facts, node_id, task_id, view
from tests.unit.node.network.nft_model import Nft

LOCAL, GONE = "10.192.2.7", "10.192.2.8"
REMOTE, UNHEARD = "10.192.4.3", "10.192.6.4"

LISTING = f"""table ip dray {{
\tset peers {{
\t\ttype ipv4_addr
\t\telements = {{ 10.0.0.2 }}
\t}}
\tset known {{
\t\ttype ipv4_addr
\t\telements = {{ {LOCAL}, {GONE},
\t\t\t     {REMOTE}, {UNHEARD} }}
\t}}
\tmap vips {{
\t\ttype ipv4_addr : verdict
\t\telements = {{ {VIP} : goto vip_pick_4, 10.224.0.2 : goto vip_pick_1 }}
\t}}
\tmap pubs {{
\t\ttype inet_proto . inet_service : verdict
\t\telements = {{ tcp . 8080 : goto pub_stick_2,
\t\t\t     udp . 53 : goto pub_pick_2 }}
\t}}
\tset net_0123456789ab {{
\t\ttype ipv4_addr
\t\telements = {{ {REMOTE} }}
\t}}
\tmap pub_0 {{
\t\ttype inet_proto . inet_service : ipv4_addr . inet_service
\t\telements = {{ tcp . 8080 : {LOCAL} . 80 }}
\t}}
\tmap pub_1 {{
\t\ttype inet_proto . inet_service : ipv4_addr . inet_service
\t\telements = {{ tcp . 8080 : {REMOTE} . 80 }}
\t}}
\tmap vip_0 {{
\t\ttype ipv4_addr : ipv4_addr
\t\telements = {{ {VIP} : {LOCAL}, 10.224.0.2 : {GONE} }}
\t}}
\tmap vip_1 {{
\t\ttype ipv4_addr : ipv4_addr
\t\telements = {{ {VIP} : {GONE} }}
\t}}
\tmap vip_2 {{
\t\ttype ipv4_addr : ipv4_addr
\t\telements = {{ {VIP} : {REMOTE} }}
\t}}
\tmap vip_3 {{
\t\ttype ipv4_addr : ipv4_addr
\t\telements = {{ {VIP} : {UNHEARD} }}
\t}}
\tchain pre {{
\t\ttype nat hook prerouting priority -105; policy accept;
\t}}
}}
"""


class WrittenFirewall(Firewall):
    """A firewall that carries out what it is told on a model of nftables."""

    def __init__(self) -> None:
        """Hold nothing."""
        super().__init__()
        self.nft = Nft()
        self.ended: set[str] = set()

    def supports_lists(self) -> bool:
        """Return True: the model does."""
        return True

    def supports_return_path(self) -> bool:
        """Return True: the model does."""
        return True

    def rebuild_table(self, tables: NftTableState) -> None:
        """Replace the table."""
        self.nft.carry_out(tables.render_rebuild_transaction())
        tables.mark_written()
        self.update_table(tables)

    def update_table(self, tables: NftTableState) -> None:
        """Write what changed, or else all."""
        try:
            self.nft.carry_out(tables.render_update_transaction())
        except CommandFailed:
            self.rebuild_table(tables)
        else:
            tables.mark_written()

    def delete_conntrack_entries(self, addresses: Collection[str], **_) -> list:
        """Note whose connections are ended."""
        self.ended |= set(addresses)
        return []

    def served(self, vip: str = VIP) -> list[str]:
        """Return where connections to a service's own address go."""
        return sorted(self.nft.list_targets("vip", vip))


def started() -> tuple[LoadBalancerTable, WrittenFirewall]:
    """Return a balancer that has found the table, with one container left."""
    config = NetworkConfig(
        node_id(1), "10.0.0.1", LAYOUT.subnet, LAYOUT.range_cidr, LAYOUT.vip_range_cidr
    )
    firewall = WrittenFirewall()
    balancer = LoadBalancerTable(config, firewall, PortClaims(), ManualClock())
    local = TaskFirewallInfo(
        LOCAL, derive_mac_address(LOCAL), ("shop_default",), allows_egress=True
    )
    balancer.set_task(task_id(7), AttachedTask(ServiceKey("shop", "web"), local))
    balancer.inherit_previous_table(LISTING)
    balancer.write_changes()
    return balancer, firewall


def heard(
    store: FactStore,
    node: int,
    *addresses: str,
    health: Health = Health.NONE,
    version: int = 1,
) -> None:
    """Let gossip tell of a node and its endpoints of the service."""
    store.put_member(
        Member(node_id(node), f"n{node}", f"10.0.0.{node}", 7401, 1, 0, MemberState.ALIVE)
    )
    endpoints = tuple(
        replace(view(number, health=health).endpoint, address=address)
        for number, address in enumerate(addresses, 1)
    )
    value = encode_service_facts(replace(facts(), endpoints=endpoints))
    assert isinstance(value, bytes)
    key = FactKey(node_id(node), service_fact_name(ServiceKey("shop", "web")))
    store.merge(Fact(key, FactVersion(1, version), value), 0.0)


WEB = ServiceKey("shop", "web")


def task(last: int, *networks: str, ports: tuple[NodePort, ...] = ()) -> AttachedTask:
    """Return a container of this node."""
    address = f"10.192.2.{last}"
    return AttachedTask(
        WEB,
        TaskFirewallInfo(address, derive_mac_address(address), networks, allows_egress=True),
        ports,
    )
