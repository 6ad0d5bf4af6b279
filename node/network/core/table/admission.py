"""Generates the rules with which the host's firewall judges connections that it would not see.

**From another node.** Such a connection arrives through the tunnel, already translated, so a rule
about `eth0` or the published port misses it. The firewall judges a *copy* of its first packet:

1. `tc` mirrors the packet to the interface that leads to the client (`core/admission_plan.py`).
2. The copy gets this node's address and the published port, in a conntrack zone of its container.
   It then passes the firewall like a packet that the client has sent to this node.
3. If it gets through, the connection is entered in a set, and the copy is dropped.
4. The kernel goes on with the original, which is dropped unless the set has its connection.

So whatever goes wrong closes the port, and open connections never leave their usual path. If
several published ports lead to one port of a container, the entry node puts a *hint* in the first
packet's IP id. A client gains nothing by forging it: an open one of them leads to the same socket.

**With RPS** on that interface, the kernel queues the copy, so the original comes first and is
dropped. That is noted, and a copy that gets through replaces it, by way of `RETRY_LINK`.

**With Docker's `iptables: false`**, published ports are sockets of the host, which `INPUT` guards.
So a first packet is sent there. If it gets through, that is noted, and the packet arrives once more
by way of `RETRY_LINK`. A copy needs no retry, because `tc` makes two.
"""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from typing import Final

COPY_ZONES_MAP: Final = "copy_zones"  # by container
COPY_PORTS_MAP: Final = "copy_ports"  # the published port, by container and its port
# By zone. Those with `BOUND_SUFFIX` apply only to the address of `PortPolicy.default_address`.
COPY_TARGETS_MAP: Final = "copy_targets"
COPY_RANGES_MAP: Final = "copy_ranges"
BOUND_SUFFIX: Final = "_bound"
HINTS_MAP: Final = "hints"  # on the entry node: the IP id, by published port
COPY_HINTS_MAP: Final = "copy_hints"  # like `COPY_PORTS_MAP`, and by IP id
COPY_MAPS: Final = (
    *(COPY_ZONES_MAP, COPY_PORTS_MAP, COPY_HINTS_MAP, COPY_TARGETS_MAP, COPY_RANGES_MAP),
    *(COPY_TARGETS_MAP + BOUND_SUFFIX, COPY_RANGES_MAP + BOUND_SUFFIX),
)
HINT_CHAIN: Final = "entry_hint"
RETRY_LINK: Final = "dray-retry"
RETRY_MAC_ADDRESS: Final = "06:64:72:61:79:00"
_RETRY_NEXT_HOP: Final = "169.254.0.1"  # any that is not the node's; the link needs no ARP
_FIRST_COPY_ZONE: Final = 0xF000
_COPY_ZONES: Final = 0x1000
_COPY_MARK: Final = 0x64726179  # only until conntrack has seen the copy
_IS_COPY: Final = f"ct reply zone >= {_FIRST_COPY_ZONE}"
_IS_FIRST_TRANSLATED: Final = "ct status & (dnat | confirmed) == dnat"
_PACKET_KEY_TYPE: Final = "ipv4_addr . inet_service . inet_proto . ipv4_addr . inet_service"
_VERDICTS: Final = f"type {_PACKET_KEY_TYPE}; size 262144; flags dynamic, timeout; timeout 4s;"
_RETRY: Final = f'dup to {_RETRY_NEXT_HOP} device "{RETRY_LINK}"'
_PACKET_KEY: Final = "ip saddr . th sport . meta l4proto . ip daddr . th dport"
# nftables 1.0.6 crashes if a rule adds a longer key to a map.
_ENDS_KEY: Final = "ip saddr . th sport . ip daddr . th dport"
_HINT_KEY_TYPE: Final = "ip daddr . meta l4proto . tcp dport . ip id"
_PROTOCOLS: Final = ("tcp", "udp")


@dataclass(frozen=True, slots=True)
class PortPolicy:
    """How the host restricts its published ports.

    Attributes:
        default_address: Of ports that name none; empty: all.
        passes_input: Connections must pass the firewall's `INPUT`, as with `iptables: false`.
        has_rules: The firewall has rules that may drop connections to published ports.
        uplinks: If `is_restricted`, the interfaces on which clients arrive, with their addresses.
        neighbours: For the uplinks with a subnet, an address of it that is not the node's.
        has_queued_copies: An uplink has RPS (receive packet steering).
    """

    default_address: str = ""
    passes_input: bool = False
    has_rules: bool = False
    uplinks: tuple[tuple[str, str], ...] = ()
    neighbours: tuple[tuple[str, str], ...] = ()
    has_queued_copies: bool = False

    @property
    def needs_retry_link(self) -> bool:
        """Whether packets are sent through `RETRY_LINK`."""
        return self.passes_input or self.has_queued_copies

    @property
    def is_restricted(self) -> bool:
        """Whether connections from other nodes must be judged."""
        return bool(self.default_address or self.passes_input or self.has_rules)


def derive_copy_zone(address: str) -> int:
    """Return the conntrack zone for the copies of packets to a container."""
    return _FIRST_COPY_ZONE + int(ipaddress.IPv4Address(address)) % _COPY_ZONES


def derive_hint(rank: int) -> int:
    """Return the IP id for the n-th published port of a target, counted from 0.

    Its two bytes are equal, because some versions of nftables swap those of plain integers.
    """
    return (rank % 255 + 1) * 0x101


def render_hint_chain(bytes_max: int) -> list[str]:
    """Return the entry node's chain; packets above `bytes_max` keep their id, for fragments."""
    return [
        f"map {HINTS_MAP} {{ typeof meta l4proto . tcp dport : ip id; }}",
        f"chain {HINT_CHAIN} {{",
        f"meta l4proto {{ tcp, udp }} ip length <= {bytes_max} "
        f"ip id set meta l4proto . ct original proto-dst map @{HINTS_MAP}",
        "}",
    ]


def render_admission(
    policy: PortPolicy, subnet: str, range_cidr: str, tunnel: str, bridge: str
) -> list[str]:
    """Return the sets and chains; `tunnel` and `bridge` are the names of the interfaces."""
    from_outside = f'iifname != "{tunnel}" iifname != "{bridge}" iifname != "lo"'
    to_input = f"{from_outside} ip daddr {range_cidr} {_IS_FIRST_TRANSLATED} goto entry_to_input"
    note_dropped = (
        f"update @dropped_from {{ {_ENDS_KEY} : ether saddr }} add @dropped {{ {_PACKET_KEY} }}"
    )
    replace_dropped = f"{_IS_COPY} {_PACKET_KEY} @dropped {_RETRY}"
    return [
        f"set admitted {{ {_VERDICTS} }}",
        *(_render_replacement(tunnel) if policy.has_queued_copies else ()),
        *_render_copy_rewriting(policy, f"ip daddr {subnet} {from_outside}"),
        *_render_copy_translation(policy),
        *_render_copy_routing(policy),
        "chain entry_admit {",
        "type filter hook prerouting priority -85; policy accept;",
        "ct state != new accept",
        f"{_IS_COPY} meta mark set 0",
        # This node's own programs and containers would not pass the firewall either.
        f'iifname "{tunnel}" ct original zone != 0 {_PACKET_KEY} != @admitted '
        "fib saddr type != local goto entry_refuse",
        *([to_input] if policy.passes_input else []),
        "}",
        "chain entry_refuse {",
        *([note_dropped] if policy.has_queued_copies else []),
        "drop",
        "}",
        "chain entry_copy_passed {",
        "type filter hook postrouting priority 90; policy accept;",
        "ct state != new accept",
        f"{_IS_COPY} add @admitted {{ {_PACKET_KEY} }}",
        *([replace_dropped] if policy.has_queued_copies else []),
        f"{_IS_COPY} drop",
        "}",
        *(_render_input_detour(range_cidr) if policy.passes_input else ()),
    ]


def _render_replacement(tunnel: str) -> list[str]:
    """Return what gives a copy the hardware address of the dropped original: its entry node's."""
    options = "size 65536; flags dynamic, timeout; timeout 1s;"
    return [
        f"set dropped {{ type {_PACKET_KEY_TYPE}; {options} }}",
        "map dropped_from { type ipv4_addr . inet_service . ipv4_addr . inet_service : ether_addr; "
        f"{options} }}",
        "chain entry_replacement {",
        "type filter hook prerouting priority -350; policy accept;",
        f'iifname "{tunnel}" ether saddr {RETRY_MAC_ADDRESS} '
        f"ether saddr set {_ENDS_KEY} map @dropped_from",
        "}",
    ]


def _render_copy_rewriting(policy: PortPolicy, is_copy: str) -> list[str]:
    """Return the chains that make a copy look like a packet for this node's published port."""
    port_key = "ip daddr . meta l4proto . th dport"
    return [
        f"map {COPY_ZONES_MAP} {{ typeof ip daddr : ct zone; }}",
        f"map {COPY_PORTS_MAP} {{ type ipv4_addr . inet_proto . inet_service : inet_service; }}",
        f"map {COPY_HINTS_MAP} {{ typeof {_HINT_KEY_TYPE} : tcp dport; }}",
        # Before defragmentation, which would mix the fragments with those of the original.
        "chain entry_copy_zone {",
        "type filter hook prerouting priority -450; policy accept;",
        f"{is_copy} goto entry_copy_set_zone",
        "}",
        "chain entry_copy_set_zone {",
        f"ct zone set ip daddr map @{COPY_ZONES_MAP} accept",
        "drop",
        "}",
        "chain entry_copy {",
        "type filter hook prerouting priority -350; policy accept;",
        f"{is_copy} goto entry_copy_rewrite",
        "}",
        "chain entry_copy_port {",
        *(
            f"{name} dport set {lookup} return"
            for lookup in (
                f"{port_key} . ip id map @{COPY_HINTS_MAP}",
                f"{port_key} map @{COPY_PORTS_MAP}",
            )
            for name in _PROTOCOLS
        ),
        "}",
        "chain entry_copy_rewrite {",
        f"{_PACKET_KEY} @admitted drop",  # `tc` mirrors all datagrams, not only the first
        "jump entry_copy_port",
        *(
            f'iifname "{name}" ip daddr set {address} meta mark set {_COPY_MARK:#x} accept'
            for name, address in policy.uplinks
        ),
        "drop",
        "}",
        # An invalid or untracked copy would skip the translation, and reach the host itself.
        "chain entry_copy_tracked {",
        "type filter hook prerouting priority -199; policy accept;",
        f"meta mark != {_COPY_MARK:#x} accept",
        "ct state new meta mark set 0 accept",
        "drop",
        "}",
    ]


def _render_copy_translation(policy: PortPolicy) -> list[str]:
    """Return the chain that leads a copy to its container, as Docker's rules would."""
    targets = "type mark . inet_proto . inet_service : ipv4_addr . inet_service;"
    matches = {"": ""}
    if policy.default_address in dict(policy.uplinks).values():
        matches[BOUND_SUFFIX] = f"ip daddr {policy.default_address} "
    return [
        *(f"map {COPY_TARGETS_MAP}{suffix} {{ {targets} }}" for suffix in ("", BOUND_SUFFIX)),
        *(
            f"map {COPY_RANGES_MAP}{suffix} {{ type mark : ipv4_addr; }}"
            for suffix in ("", BOUND_SUFFIX)
        ),
        "chain entry_copy_nat {",
        "type nat hook prerouting priority -110; policy accept;",
        f"{_IS_COPY} goto entry_copy_translate",
        "}",
        "chain entry_copy_translate {",
        "meta mark set ct reply zone",  # see `return_path.py` for why the key is a mark
        *(
            f"{match}meta l4proto {{ tcp, udp }} "
            f"dnat ip to meta mark . meta l4proto . th dport map @{COPY_TARGETS_MAP}{suffix}"
            for suffix, match in matches.items()
        ),
        *(
            f"{match}dnat to meta mark map @{COPY_RANGES_MAP}{suffix}"
            for suffix, match in matches.items()
        ),
        "drop",
        "}",
    ]


def _render_copy_routing(policy: PortPolicy) -> list[str]:
    """Return the chains that get a copy past `rp_filter` if its uplink has no route to the client.

    A node on a private network may have none. So, just for the routing decision, the copy comes
    from a neighbour. No rule of the firewall sees that address.
    """
    lines = [
        "chain entry_copy_replace {",
        "type filter hook prerouting priority 2000000000; policy accept;",
        *(
            f'{_IS_COPY} iifname "{name}" fib saddr . iif oif missing ip saddr set {address}'
            for name, address in policy.neighbours
        ),
        "}",
    ]
    for hook in ("forward", "input") if policy.passes_input else ("forward",):
        lines += (
            f"chain entry_copy_restore_{hook} {{",
            f"type filter hook {hook} priority -2000000000; policy accept;",
            f"{_IS_COPY} ct direction original ip saddr set ct original ip saddr",
            "}",
        )
    return lines


def _render_input_detour(range_cidr: str) -> list[str]:
    """Return the chains that send a first packet through `INPUT` before it is forwarded."""
    key = "ip saddr . th sport . meta l4proto . ct original ip daddr . ct original proto-dst"
    return [
        f"set passed_input {{ {_VERDICTS} }}",
        "chain entry_to_input {",
        f"meta l4proto {{ tcp, udp }} {key} @passed_input accept",
        *(f"meta l4proto {name} {name} dport set ct original proto-dst" for name in _PROTOCOLS),
        "ip daddr set ct original ip daddr",
        "}",
        "chain entry_input_passed {",
        "type filter hook input priority 1000; policy accept;",
        f"{_IS_FIRST_TRANSLATED} ct reply ip saddr {range_cidr} goto entry_retry",
        "}",
        "chain entry_retry {",
        f"add @passed_input {{ {_PACKET_KEY} }} ct reply zone 0 {_RETRY}",
        "drop",
        "}",
    ]
