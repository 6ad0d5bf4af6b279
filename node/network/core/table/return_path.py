"""Generates the rules that keep an outside client's address when another node forwards for it.

The *entry node*, which the client has connected to, translates only the destination. So the
container's node must send the replies back through it, and these rules do that:

1. A packet's hardware address in the tunnel names its entry node, and each entry node has a
   conntrack zone. So a connection remembers where it came from. If a client uses one source port
   with two nodes, the kernel also tells the connections apart, and gives one of them another port.
2. Just for the routing decision, the client's address is replaced by the entry node's gateway.
   Replies then take the usual route to that node, and requests pass `rp_filter` and dray's filter.
3. The address is restored from conntrack before Docker's and the administrator's rules see it.

Policy routing would need a rule and a table per node, and packet marks that VPNs also use. It would
also fail for a client with one of this node's own addresses, such as a masqueraded container.
"""

from __future__ import annotations

import functools
import ipaddress
from typing import Final

RETURNING_PEERS_SET: Final = "returning"  # the next hops of the peers that have these rules
ZONES_MAP: Final = "entry_zones"  # by the entry node's hardware address
GATEWAYS_MAP: Final = "entry_gateways"  # by zone
ENTRY_CHAIN: Final = "entry"  # for the tunnel's packets with a source outside the cluster
_ZONE_MAX: Final = 65_535


@functools.lru_cache(maxsize=4_096)  # called for every peer when one changes
def derive_zone(subnet: str, range_cidr: str) -> int:
    """Return the conntrack zone of the connections that enter through the node with a subnet."""
    network = ipaddress.ip_network(subnet)
    offset = int(network[0]) - int(ipaddress.ip_network(range_cidr)[0])
    return offset // network.num_addresses % _ZONE_MAX + 1


def render_return_path(subnet: str, gateway: str, tunnel: str, bridge: str) -> list[str]:
    """Return the maps and chains; `tunnel` and `bridge` are the names of the interfaces."""
    # Some versions of nftables swap the bytes of plain integer keys, so the zone is looked up as a
    # packet mark, which is cleared at once.
    entry_gateway = f"meta mark map @{GATEWAYS_MAP}"
    return [
        f"map {ZONES_MAP} {{ typeof ether saddr : ct zone; }}",
        f"map {GATEWAYS_MAP} {{ type mark : ipv4_addr; }}",
        f"chain {ENTRY_CHAIN} {{",
        f"ip daddr {subnet} ip daddr != {gateway} "
        f"ct original zone set ether saddr map @{ZONES_MAP} accept",
        "drop",
        "}",
        "chain entry_reply {",
        f"meta mark set ct original zone ip daddr set {entry_gateway}",
        "meta mark set 0",
        "}",
        "chain entry_replace {",
        "type filter hook prerouting priority -80; policy accept;",
        "ct original zone 0 accept",
        f'iifname "{bridge}" ct direction reply goto entry_reply',
        f'iifname "{tunnel}" ct direction original '
        f"meta mark set ct original zone ip saddr set {entry_gateway} meta mark set 0",
        "}",
        "chain entry_restore {",
        "type filter hook forward priority -4; policy accept;",
        "ct original zone 0 accept",
        f'iifname "{tunnel}" ct direction original ip saddr set ct original ip saddr accept',
        f'iifname != "{bridge}" accept',
        f'oifname != "{tunnel}" ct direction reply drop',  # the entry node was removed
        "ct direction reply ip daddr set ct original ip saddr",
        "}",
        *_render_mtu_error_chain(gateway, bridge),
    ]


def _render_mtu_error_chain(gateway: str, bridge: str) -> list[str]:
    """Return the chain that restores the client's address inside "fragmentation needed" errors.

    The kernel checks a reply's size while its address is replaced, so the error quotes a packet
    that the container does not know. Recent kernels let no rule clear the DF flag to avoid that.

    nftables updates the ICMP checksum only for named fields. So each half of the quoted address is
    copied to the field `mtu` and changed there, while the MTU waits in the unused field before it.
    """
    unused, mtu = "@th,32,16", "@th,48,16"
    halves = (("@th,192,16", "@nh,96,16"), ("@th,208,16", "@nh,112,16"))
    return [
        "chain entry_mtu_error {",
        f"ip saddr set ct original ip saddr {unused} set {mtu}",
        *(
            f"icmp type destination-unreachable {mtu} set {quoted} icmp mtu set {source} "
            f"{quoted} set {source}"
            for quoted, source in halves
        ),
        f"{mtu} set {unused} {unused} set 0 ip saddr set {gateway}",
        "}",
        "chain entry_errors {",
        "type filter hook output priority -4; policy accept;",
        f'icmp type destination-unreachable icmp code 4 oifname "{bridge}" '
        "ct original zone != 0 goto entry_mtu_error",
        "}",
    ]
