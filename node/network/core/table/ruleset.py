"""Generates the nftables chains and sets for load balancing, NAT and network isolation.

There is one table, `ip dray`, which is replaced or changed in single transactions. Its base chains
are fixed while the daemon runs. Only the elements of sets and maps change (`state.py`), along with
the chains and maps that they refer to.

**Load balancing.** A map sends the packet's destination to a chain that picks one of n backend
indexes (*places*) at random, and that index's map holds the endpoint. Three families work this way:
`vip` (a service's virtual IP, all ports), `pub` (a port published on every address of the node) and
`at` (a port published on one address). So the per-packet cost does not grow with the number of
services, no packet mark is used, and one changed endpoint is one changed element.

All services share those chains and maps, and every run of nftables reads them all. So a key with
more than `SHARED_PLACES_MAX` places has a *list* instead: one chain, and one map by place.

A container's packets to a VIP are translated only if it shares a network with the service, and are
rejected otherwise. Rejecting them after translation would fail between containers on one node,
because the kernel's reset would not be translated back. A static address from a Compose file is one
more key of the `vip` family, and so is the former address of a member (`moved_members.py`).

**Filtering** is done on the destination node, before Docker's rules (priority -5 and 0): the
destination address selects a chain with the address sets of its Compose networks. For Docker's
drops, which an accept here does not override, see `accept_rules.py`.
"""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.cluster.ports import TUNNEL_PORT
from dray.node.network.core.ipam import PROXY_OUTSIDER_RANGE, PROXY_TARGET_RANGE, gateway_address_of
from dray.node.network.core.table.admission import (
    HINT_CHAIN,
    PortPolicy,
    render_admission,
    render_hint_chain,
)
from dray.node.network.core.table.return_path import (
    ENTRY_CHAIN,
    RETURNING_PEERS_SET,
    render_return_path,
)
from dray.node.network.core.tcp_probes import PROBE_MATCH

NFT_TABLE_NAME: Final = "dray"
BRIDGE_NAME: Final = "dray0"
TUNNEL_NAME: Final = "dray-vx"
STATIC_ADDRESSES_SET: Final = "statics"  # the set of services' addresses from Compose files
SET_MEMBERS_SET: Final = "members"  # this node's containers that are members of a set
CONNECTION_SEEN_SET: Final = "arrived"
HOST_PORTS_SET: Final = "host_ports"  # ports in long ranges that the host's programs listen on
EGRESS_SOURCES_MAP: Final = "egress_sources"  # see `egress.py`
RANGES_CHAIN: Final = "ranges"  # see `ranges.py`; the only one of `BASE_CHAINS` whose rules change
BASE_CHAINS: Final = frozenset(
    {
        "balance", "deny", "forward", "inbound", "input", "out", "outbound", "output", "post",
        "pre", "raw", "raw_inside", "raw_lo", "raw_out", "raw_tunnel", "refuse", "sleeping",
        RANGES_CHAIN,
    }
)  # fmt: skip
BACKENDS_MAX: Final = 10_000  # balanced endpoints of one service
BACKENDS_WITHOUT_LIST_MAX: Final = 1_024
SHARED_PLACES_MAX: Final = 32
# The oldest and the newest nftables that lists work with (`tests/upstream/test_nftables.py`). Both
# 0.9.8 and 1.1.7 silently swap the bytes of their keys, so that most connections find no endpoint.
LISTS_NFT_VERSIONS: Final = ((1, 0, 6), (1, 1, 3))
NETWORK_SET_PREFIX: Final = "net_"
LIST_PREFIX: Final = "list_"
AFFINITY_BUCKETS: Final = 64  # buckets of clients of a service with session affinity
# The same on all nodes, so that they pick the same endpoint.
AFFINITY_HASH_SEED: Final = 0x64726179
_DONT_FRAGMENT: Final = 0x4000
_UNFRAGMENTED_BYTES_MAX: Final = 1_100  # fits the tunnel also inside WireGuard and another VPN

# A lost container cannot reset its connections, so this node does, once it has stopped tracking
# them. New connections pass: gossip may not have reported their destination yet.
_RESET_LOST_RULE: Final = (
    f'oifname "{TUNNEL_NAME}" ct state new tcp flags & syn == 0 '
    "ip daddr != @known ip daddr != @gateways goto deny"
)

# A public IPv6 client must not look like the node, which programs trust. So it gets an address of
# the reserved range 240.0.0.0/10, which is neither private nor that of an IPv4 client.
_STAND_IN_RULE: Final = (
    f"ip saddr {PROXY_OUTSIDER_RANGE} snat to ip saddr & 0.63.255.255 | 240.0.0.0"
)

# By family: type of the key, the packet's key, type of the value, a match that must come first.
DNAT_MAP_FAMILIES: Final = {
    "vip": ("ipv4_addr", "ip daddr", "ipv4_addr", ""),
    "pub": (
        "inet_proto . inet_service",
        "meta l4proto . th dport",
        "ipv4_addr . inet_service",
        "meta l4proto { tcp, udp } ",
    ),
    "at": (
        "ipv4_addr . inet_proto . inet_service",
        "ip daddr . meta l4proto . th dport",
        "ipv4_addr . inet_service",
        "meta l4proto { tcp, udp } ",
    ),
}


@dataclass(frozen=True, slots=True)
class AddressLayout:
    """The addresses that the table is built around; all CIDR.

    Attributes:
        subnet: This node's share of the cluster's range.
        range_cidr: The cluster's range.
        vip_range_cidr: Range of the services' own addresses.
        ports_closed_to_containers: TCP ports of nodes that containers may not reach.
        has_lists: Whether this node's nftables can write lists.
        has_return_path: Whether this node can run the rules of `return_path.py`.
        port_policy: How the host restricts its published ports.
    """

    subnet: str
    range_cidr: str
    vip_range_cidr: str
    ports_closed_to_containers: tuple[int, ...] = ()
    has_lists: bool = True
    has_return_path: bool = False
    port_policy: PortPolicy = field(default_factory=PortPolicy)

    @property
    def has_admission(self) -> bool:
        """Whether the table has the rules of `admission.py`, which need a return path."""
        return self.has_return_path and self.port_policy.is_restricted

    @property
    def backends_max(self) -> int:
        """How many endpoints of one service are balanced."""
        return BACKENDS_MAX if self.has_lists else BACKENDS_WITHOUT_LIST_MAX

    @property
    def gateway(self) -> str:
        """The node's own address in its subnet."""
        return gateway_address_of(self.subnet)

    def is_cluster_address(self, address: str) -> bool:
        """Return whether an IPv4 address is in the cluster's container range."""
        first, last = _cidr_bounds(self.range_cidr)
        return first <= _address_to_int(address) <= last

    def is_local_address(self, address: str) -> bool:
        """Return whether an IPv4 address is one of this node's subnet."""
        first, last = _cidr_bounds(self.subnet)
        return first <= _address_to_int(address) <= last

    @property
    def gateway_cidr(self) -> str:
        """That address with the subnet's prefix length, as an interface has it."""
        return f"{self.gateway}/{ipaddress.ip_network(self.subnet).prefixlen}"


@functools.lru_cache(maxsize=16_384)  # called several times for each endpoint
def _address_to_int(address: str) -> int:
    return int(ipaddress.IPv4Address(address))


@functools.lru_cache(maxsize=16)
def _cidr_bounds(cidr: str) -> tuple[int, int]:
    network = ipaddress.ip_network(cidr)
    return int(network[0]), int(network[-1])


def base_table_commands(layout: AddressLayout) -> list[str]:
    """Return the commands that recreate the table, without elements."""
    return [
        f"table ip {NFT_TABLE_NAME}",
        f"delete table ip {NFT_TABLE_NAME}",
        f"table ip {NFT_TABLE_NAME} {{",
        *_set_declarations(),
        *_filter_chains(layout),
        *(return_path_chains(layout) if layout.has_return_path else ()),
        *(_admission_chains(layout) if layout.has_admission else ()),
        *_raw_chains(layout),
        *_nat_chains(layout),
        "}",
    ]


def return_path_chains(layout: AddressLayout) -> list[str]:
    """Return the chains that rewrite headers, which not every kernel accepts."""
    return [
        *render_return_path(layout.subnet, layout.gateway, TUNNEL_NAME, BRIDGE_NAME),
        # A datagram that fits the node's MTU but not the tunnel's is fragmented instead of refused,
        # since UDP does not send it again. Linux uses the id 0 only for programs that discover the
        # MTU themselves. By now a reply to a published port goes to the entry node's gateway.
        # Linux 7.3 ignores this rule.
        f"chain {ENTRY_CHAIN}_fragment {{",
        "type filter hook prerouting priority -79; policy accept;",
        f"meta l4proto udp ip length > {_UNFRAGMENTED_BYTES_MAX} ip daddr {layout.range_cidr} "
        f"ip id != 0 ip frag-off {_DONT_FRAGMENT} ip frag-off set 0",
        "}",
        *render_hint_chain(_UNFRAGMENTED_BYTES_MAX),
    ]


def _admission_chains(layout: AddressLayout) -> list[str]:
    return render_admission(
        layout.port_policy, layout.subnet, layout.range_cidr, TUNNEL_NAME, BRIDGE_NAME
    )


def _hint_rules(layout: AddressLayout, match: str) -> list[str]:
    rule = f"{match} ct state new ct status dnat jump {HINT_CHAIN}"
    return [rule] if layout.has_return_path else []


def _set_declarations() -> list[str]:
    addresses = ("peers", "gateways", "known", "egress", STATIC_ADDRESSES_SET, SET_MEMBERS_SET)
    return [
        *(f"set {name} {{ type ipv4_addr; }}" for name in (*addresses, RETURNING_PEERS_SET)),
        # For scale to zero: `watched` has containers that may sleep, `held` those that accept no
        # connections now, and `CONNECTION_SEEN_SET` those that a client has connected to.
        "set watched { type ipv4_addr; }",
        "set held { type ipv4_addr; }",
        f"set {CONNECTION_SEEN_SET} {{ type ipv4_addr; size 65535; flags dynamic; }}",
        "set starting { type ipv4_addr; }",  # see `node/agent/connection_holder.py`
        f"set {HOST_PORTS_SET} {{ type inet_proto . inet_service; }}",
        "set sources { type ipv4_addr . ether_addr; }",
        "set selves { type ipv4_addr . ipv4_addr; }",
        f"map {EGRESS_SOURCES_MAP} {{ type ifname . ipv4_addr : ipv4_addr; }}",
        "map locals { type ipv4_addr : verdict; }",
        "map askers { type ipv4_addr : verdict; }",
        *(
            f"map {name}s {{ type {key} : verdict; }}"
            for name, (key, *_) in DNAT_MAP_FAMILIES.items()
        ),
    ]


def _filter_chains(layout: AddressLayout) -> list[str]:
    cluster = f"{{ {layout.range_cidr}, {layout.vip_range_cidr} }}"
    return [
        # The kernel limits the rate of ICMP errors, not that of resets.
        "chain deny {",
        "meta l4proto tcp reject with tcp reset",
        "reject",
        "}",
        # Drop rather than reject a source that gossip has not reported yet, so that TCP retries.
        "chain refuse {",
        "ip saddr @known goto deny",
        "drop",
        "}",
        "chain inbound {",
        f'iifname "{BRIDGE_NAME}" ip saddr . ether saddr != @sources drop',
        # A service without endpoints, or an address that no node has: `plan` routes both here.
        f"ip daddr != {layout.subnet} goto deny",
        # Published ports are open to everybody, also to containers of other networks.
        f"ct status dnat {_published_match(layout)} accept",
        # A peer, also for its published ports.
        f'iifname "{TUNNEL_NAME}" ip saddr @gateways accept',
        f"ip saddr {layout.range_cidr} ip daddr vmap @locals",
        "goto refuse",  # such as the address of a stopped member
        "}",
        "chain outbound {",
        "ip saddr . ether saddr != @sources drop",
        f'oifname "{TUNNEL_NAME}" accept',  # the destination's node decides
        f"ip daddr {cluster} goto deny",  # no node has that address
        f"ip daddr @{STATIC_ADDRESSES_SET} goto deny",  # of another network, or without endpoints
        *(f"ip daddr @peers {closed} goto deny" for closed in _closed_port_matches(layout)),
        "ip saddr @egress accept",
        "goto deny",
        "}",
        "chain forward {",
        "type filter hook forward priority -5; policy accept;",
        "ct state established,related accept",  # first, as most packets match it
        f'oifname "{BRIDGE_NAME}" goto inbound',
        _RESET_LOST_RULE,
        # With the node's address as source it would pass for a packet of this node's tunnel.
        f"udp dport {TUNNEL_PORT} ip daddr @peers drop",
        f'iifname "{BRIDGE_NAME}" goto outbound',
        *_hint_rules(layout, f'oifname "{TUNNEL_NAME}" ip saddr != {layout.range_cidr}'),
        f'oifname "{TUNNEL_NAME}" ct status dnat accept',
        f'oifname "{TUNNEL_NAME}" drop',
        f'iifname "{TUNNEL_NAME}" drop',
        "}",
        "chain input {",
        "type filter hook input priority -5; policy accept;",
        f"{_former_address_match(layout)} goto deny",
        *(
            f'iifname {{ "{BRIDGE_NAME}", "{TUNNEL_NAME}" }} {closed} goto deny'
            for closed in _closed_port_matches(layout)
        ),
        "}",
        "chain output {",
        "type filter hook output priority -5; policy accept;",
        # A container that reaches a neighbour through a VIP must not be told to bypass it.
        f'oifname "{BRIDGE_NAME}" icmp type redirect drop',
        f"ip daddr {PROXY_TARGET_RANGE} goto deny",  # a published port without endpoints
        _RESET_LOST_RULE,
        *_hint_rules(layout, f"ip saddr {PROXY_OUTSIDER_RANGE}"),  # `oifname` is still "lo" here
        "}",
    ]


def _closed_port_matches(layout: AddressLayout) -> list[str]:
    """Return the match of ports on nodes that are closed to containers, if there are any."""
    ports = ", ".join(map(str, layout.ports_closed_to_containers))
    return [f"tcp dport {{ {ports} }}"] if ports else []


def _raw_chains(layout: AddressLayout) -> list[str]:
    """Return the chains at priority -300, which every packet passes: they have few rules."""
    outsider_verdict = f"goto {ENTRY_CHAIN}" if layout.has_return_path else "drop"
    return [
        "chain raw_inside {",
        "ip daddr 127.0.0.0/8 drop",
        f"udp dport {TUNNEL_PORT} fib daddr type local drop",
        "}",
        "chain raw_tunnel {",
        f"ip saddr {layout.subnet} drop",
        f"ip saddr != {layout.range_cidr} {outsider_verdict}",
        "goto raw_inside",
        "}",
        "chain raw_lo {",
        f"udp dport {TUNNEL_PORT} drop",
        "}",
        "chain raw {",
        "type filter hook prerouting priority -300; policy accept;",
        f'udp dport {TUNNEL_PORT} iifname != "{BRIDGE_NAME}" iifname != "{TUNNEL_NAME}" '
        "ip saddr @peers notrack accept",
        # No verdict map: it is empty for a packet that is here while the table is replaced.
        f'iifname "{TUNNEL_NAME}" goto raw_tunnel',
        f'iifname "{BRIDGE_NAME}" goto raw_inside',
        'iifname "lo" goto raw_lo',
        f"udp dport {TUNNEL_PORT} fib daddr type local drop",
        f"ip saddr {layout.range_cidr} drop",
        f"ip daddr {{ {layout.range_cidr}, {layout.vip_range_cidr} }} drop",
        "}",
        "chain raw_out {",
        "type filter hook output priority -300; policy accept;",
        f"udp dport {TUNNEL_PORT} notrack",
        f"{PROBE_MATCH} notrack",  # or the host's firewall may drop it as invalid
        "}",
    ]


def _nat_chains(layout: AddressLayout) -> list[str]:
    # The gateway's address is left out: it serves DNS, also when a service publishes port 53.
    published = [
        f"fib daddr type local ip daddr != {layout.gateway} "
        "ip daddr . meta l4proto . th dport vmap @ats",
        f"fib daddr type local ip daddr != {layout.gateway} meta l4proto . th dport vmap @pubs",
        f"fib daddr type local ip daddr != {layout.gateway} jump {RANGES_CHAIN}",
    ]
    devices = f'{{ "{BRIDGE_NAME}", "{TUNNEL_NAME}" }}'
    egress = f"ip saddr {layout.subnet} oifname != {devices} ip daddr != {layout.range_cidr}"
    return [
        f"chain {RANGES_CHAIN} {{",
        "}",
        "chain balance {",
        "ip daddr vmap @vips",
        "}",
        "chain pre {",
        "type nat hook prerouting priority -105; policy accept;",
        f'iifname "{BRIDGE_NAME}" ip daddr {layout.vip_range_cidr} ip saddr vmap @askers',
        f'iifname "{BRIDGE_NAME}" {_former_address_match(layout)} '
        f"ip saddr != @{SET_MEMBERS_SET} goto balance",
        f"{_former_address_match(layout)} accept",  # it has no published ports
        f'iifname "{BRIDGE_NAME}" ip daddr @{STATIC_ADDRESSES_SET} ip saddr vmap @askers',
        *published,
        "}",
        # `post` never sees what a container on this bridge sends to one that sleeps: where bridges
        # pass packets to nftables (`br_netfilter`), the hardware address is asked for before that.
        "chain sleeping {",
        "type filter hook prerouting priority -90; policy accept;",
        f"ct state new ip daddr @watched add @{CONNECTION_SEEN_SET} {{ ip daddr }}",
        "ct state new ip daddr @held drop",
        # The reset with which a closed port refuses a SYN has the sequence number 0 (RFC 9293).
        "tcp sequence 0 tcp flags & rst == rst ip saddr @starting drop",
        "}",
        "chain out {",
        "type nat hook output priority -105; policy accept;",
        "ip daddr vmap @vips",
        *published,
        "}",
        "chain post {",
        "type nat hook postrouting priority 95; policy accept;",
        # Only a connection's first packet comes here. A dropped one is sent again by its sender.
        f"ip daddr @watched add @{CONNECTION_SEEN_SET} {{ ip daddr }}",
        "ip daddr @held drop",
        # A container that reaches itself through a VIP would drop packets from its own address.
        f"ip saddr . ip daddr @selves ct status dnat snat to {layout.gateway}",
        f'oifname "{BRIDGE_NAME}" {_STAND_IN_RULE}',
        f'oifname "{TUNNEL_NAME}" rt ip nexthop @{RETURNING_PEERS_SET} {_STAND_IN_RULE}',
        # Replies must come back through this node, which has the translation. A peer with a return
        # path sees to that. Mapping the address to itself keeps later tables from masquerading it.
        f'oifname "{TUNNEL_NAME}" ip saddr != {layout.range_cidr} fib saddr type != local '
        f"rt ip nexthop @{RETURNING_PEERS_SET} snat to ip saddr",
        f'oifname "{TUNNEL_NAME}" ip saddr != {layout.range_cidr} snat to {layout.gateway}',
        f'oifname "{TUNNEL_NAME}" ct status dnat {_published_match(layout)} '
        f"snat to {layout.gateway}",
        f"oifname {devices} ip saddr 127.0.0.0/8 snat to {layout.gateway}",
        f"{egress} snat to oifname . rt ip nexthop map @{EGRESS_SOURCES_MAP}",
        f"{egress} masquerade",
        "}",
    ]


def _former_address_match(layout: AddressLayout) -> str:
    return f"ip daddr {layout.range_cidr} ip daddr @{STATIC_ADDRESSES_SET}"


def _published_match(layout: AddressLayout) -> str:
    """Return the match of packets to published ports, in contrast to services' addresses."""
    original = "ct original ip daddr"
    return f"{original} != {layout.vip_range_cidr} {original} != @{STATIC_ADDRESSES_SET}"


def conntrack_timeout_commands(layout: AddressLayout, timeouts_s: Mapping[str, int]) -> list[str]:
    """Return the commands that shorten how long ended connections of containers are tracked.

    The kernel's default is two minutes. When a container ends, Docker deletes the entries of its
    connections, and names each by the client's address and port alone. If the client has used the
    port again, for another container of the service, Docker deletes that new connection's entry:
    one request of 30,000 hung while a service was replaced. After a second there is none to find.

    Args:
        timeouts_s: The host's own timeouts, seconds by state, as nft names it.
    """
    policy = ", ".join(
        f"{state} : {seconds}"
        for state, seconds in {**timeouts_s, "time_wait": 1, "close": 1}.items()
    )
    to_cluster = f"ip daddr {{ {layout.range_cidr}, {layout.vip_range_cidr} }}"
    published = f"ct status dnat {_published_match(layout)}"
    matches = (
        ("pre", to_cluster),
        ("pre", f"ip daddr @{STATIC_ADDRESSES_SET}"),
        ("out", to_cluster),
        ("post", f"ip saddr {layout.range_cidr} {published}"),
        ("post", f'oifname "{BRIDGE_NAME}" {published}'),
    )
    return [
        f"table ip {NFT_TABLE_NAME} {{",
        "ct timeout brief {",
        "protocol tcp",
        "l3proto ip",
        f"policy = {{ {policy} }}",
        "}",
        "}",
        *(
            f'insert rule ip {NFT_TABLE_NAME} {chain} {m} ct timeout set "brief"'
            for chain, m in matches
        ),
    ]


def backend_map_name(family: str, place: int) -> str:
    """Return the name of the map that holds the endpoints at one backend index."""
    return f"{family}_{place}"


def backend_map_commands(family: str, place: int) -> list[str]:
    """Return the commands that add the map and chain for one backend index of a family."""
    key, packet, value, guard = DNAT_MAP_FAMILIES[family]
    name = backend_map_name(family, place)
    kind = "ip" if " . " in value else ""
    return [
        f"add map ip {NFT_TABLE_NAME} {name} {{ type {key} : {value}; }}",
        f"add chain ip {NFT_TABLE_NAME} {family}_at_{place}",
        f"flush chain ip {NFT_TABLE_NAME} {family}_at_{place}",
        f"add rule ip {NFT_TABLE_NAME} {family}_at_{place} "
        f"{guard}dnat {kind} to {packet} map @{name}".replace("  ", " "),
    ]


def picker_chain_name(family: str, places: int, *, is_sticky: bool) -> str:
    """Return the name of the chain that picks one of `places` backends."""
    return f"{family}_{'stick' if is_sticky else 'pick'}_{places}"


def picker_chain_commands(family: str, places: int, *, is_sticky: bool) -> list[str]:
    """Return the commands that add the chain that picks one of `places` backends."""
    name = picker_chain_name(family, places, is_sticky=is_sticky)
    index = (
        f"jhash ip saddr mod {places} seed {AFFINITY_HASH_SEED:#x}"
        if is_sticky
        else f"numgen random mod {places}"
    )
    verdicts = ", ".join(f"{place} : goto {family}_at_{place}" for place in range(places))
    rule = f"{index} vmap {{ {verdicts} }}" if places > 1 else f"goto {family}_at_0"
    return [
        f"add chain ip {NFT_TABLE_NAME} {name}",
        f"flush chain ip {NFT_TABLE_NAME} {name}",
        f"add rule ip {NFT_TABLE_NAME} {name} {rule}",
    ]


def list_commands(name: str, shape: str, *, is_new: bool) -> list[str]:
    """Return the commands that add a list's map and chain, or change its rule.

    Args:
        shape: The number of places, and for a published port ":" and the target port.
    """
    count, _, port = shape.partition(":")
    where = f"ip {NFT_TABLE_NAME} {name}"
    rule = f"dnat to numgen random mod {count} map @{name}"
    # Only `typeof` can name the type of a random number; its modulus means nothing there.
    add = [f"add map {where} {{ typeof numgen random mod 2 : ip daddr; }}", f"add chain {where}"]
    return [
        *(add if is_new else [f"flush chain {where}"]),
        f"add rule {where} " + (f"meta l4proto {{ tcp, udp }} {rule} : {port}" if port else rule),
    ]


def list_removal_commands(name: str) -> list[str]:
    """Return the commands that delete a list, after the element that leads to it."""
    where = f"ip {NFT_TABLE_NAME} {name}"
    return [f"flush chain {where}", f"delete chain {where}", f"delete map {where}"]


def network_set_commands(name: str) -> list[str]:
    """Return the commands that add the set of a Compose network's addresses."""
    return [f"add set ip {NFT_TABLE_NAME} {name} {{ type ipv4_addr; }}"]


def network_removal_commands(names: Collection[str]) -> list[str]:
    """Return the commands that delete networks' sets and chains, after the elements with them."""
    sets = sorted(name for name in names if name.startswith(NETWORK_SET_PREFIX))
    chains = sorted(name for name in names if not name.startswith(NETWORK_SET_PREFIX))
    return [
        *(f"{verb} chain ip {NFT_TABLE_NAME} {n}" for n in chains for verb in ("flush", "delete")),
        *(f"delete set ip {NFT_TABLE_NAME} {name}" for name in sets),
    ]


def network_group_chain_commands(name: str, networks: tuple[str, ...]) -> list[str]:
    """Return the commands that add the chain for containers on these networks.

    Args:
        name: See `NftTableState.register_network_group`.
        networks: Sets of the networks' addresses.
    """
    is_client_chain = name.startswith("ask_")
    match, verdict = ("daddr", "goto balance") if is_client_chain else ("saddr", "accept")
    return [
        f"add chain ip {NFT_TABLE_NAME} {name}",
        f"flush chain ip {NFT_TABLE_NAME} {name}",
        *(
            f"add rule ip {NFT_TABLE_NAME} {name} ip {match} @{network} {verdict}"
            for network in networks
        ),
        *([] if is_client_chain else [f"add rule ip {NFT_TABLE_NAME} {name} goto refuse"]),
    ]
