"""Computes a node's VRRP priority, and renders keepalived's configuration and the handover rules.

All nodes on an address's network take part, by multicast. So there is no list of peers that could
be outdated, and a change of the cluster changes only priorities.
"""

from __future__ import annotations

import enum
import hashlib
import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

VRRP_PROTOCOL: Final = 112
ADVERT_INTERVAL_S: Final = 0.5  # another node takes over after three to four of these
HANDOVER_S: Final = 60  # how long the previous holder keeps its open connections
DAEMON_ABSENCE_MAX_S: Final = 30  # after that, the node's endpoints may be outdated
PRIORITY_FILE: Final = "priority"
HEARTBEAT_FILE: Final = "heartbeat"
# A rival that the holder cannot hear announces itself before it gives way. Neighbours then send to
# that node until the holder's next announcement.
_ANNOUNCE_INTERVAL_S: Final = 2
_HEARTBEAT_CHECK_INTERVAL_S: Final = 3
_CONTAINER_INTERFACE_PREFIXES: Final = ("dray", "docker")


class Standing(enum.Enum):
    """How suitable a node is. A node takes an address from any holder with a worse standing."""

    SERVING = enum.auto()
    WITHDRAWN = enum.auto()
    NOT_SERVING = enum.auto()


# The lowest priority of each standing, and the number of priorities for its standby nodes.
_BANDS: Final = {
    Standing.SERVING: (140, 97),
    Standing.WITHDRAWN: (70, 47),
    Standing.NOT_SERVING: (2, 47),
}
_PREFERRED_BONUS: Final = 10
_HOLDER_BONUS: Final = 12
_SERVING_MIN: Final = _BANDS[Standing.SERVING][0]
_SERVING_HOLDER_MIN: Final = sum(_BANDS[Standing.SERVING]) + _HOLDER_BONUS
_ABSENCE_PENALTY: Final = 115  # puts a serving holder between the serving and the withdrawn nodes


@dataclass(frozen=True, slots=True)
class Candidacy:
    """What decides whether this node gets the floating addresses.

    Attributes:
        node_index: A small number that no other node has.
        is_preferred: It is the first choice when an address has to move.
        has_leader: It is connected to the leader.
        is_claiming: The leader wants it to take the address from a holder that has no leader.
        is_cut_off: It reaches no site. It leaves the election, since it may not hear the holder.
    """

    standing: Standing
    node_index: int
    is_preferred: bool = False
    has_leader: bool = True
    is_claiming: bool = False
    is_cut_off: bool = False


def compute_priority(candidacy: Candidacy, *, is_holder: bool) -> int:
    """Return the VRRP priority. A holder outranks its equals, so that no address moves back."""
    lowest, count = _BANDS[candidacy.standing]
    if is_holder or (candidacy.is_claiming and candidacy.has_leader):
        # When a partition heals, the holder on the leader's side keeps the address.
        return lowest + count + _HOLDER_BONUS + int(candidacy.has_leader)
    if candidacy.is_preferred:
        return lowest + count + _PREFERRED_BONUS
    # Nodes with similar priorities would take over at the same moment. The counts are prime, and
    # this step keeps consecutive indexes far apart.
    return lowest + candidacy.node_index * round(count * 0.38) % count


@dataclass(frozen=True, slots=True)
class VirtualRouter:
    """The VRRP identity of one floating address.

    Attributes:
        group: Its link-local multicast group. It is never VRRP's usual one, so that routers and
            other keepalived instances may use the same `router_id`.
    """

    address: str
    router_id: int
    group: str
    table_name: str

    @property
    def version(self) -> int:
        """The IP version."""
        return ipaddress.ip_address(self.address).version

    @property
    def family(self) -> str:
        """The address family in nftables."""
        return "ip6" if self.version == 6 else "ip"

    @property
    def cidr(self) -> str:
        """The address with a full-length prefix, which no route takes as its source."""
        return str(ipaddress.ip_network(self.address))


def derive_router(cluster_id: str, address: str) -> VirtualRouter:
    """Return an address's identity. Nodes of all releases must derive the same one."""
    parsed = ipaddress.ip_address(ipaddress.ip_address(address).packed)  # without a scope
    number = int.from_bytes(hashlib.sha256(cluster_id.encode()).digest()[:4]) + int(parsed)
    # Switches flood 224.0.0.0/24 even with IGMP snooping; ff12::/16 is for transient groups.
    offset = number % 100  # with the router id, 25,100 addresses in a row differ
    group = f"ff12::d7a9:{offset + 1:x}" if parsed.version == 6 else f"224.0.0.{151 + offset}"
    table_name = f"dray_floating_{parsed.packed.hex()}"
    return VirtualRouter(str(parsed), number % 251 + 1, group, table_name)


def choose_interface(address: str, routes: Iterable[Mapping[str, Any]]) -> str | None:
    """Return the interface on an address's network, from `ip -j route show match ADDRESS`."""
    direct = [
        route
        for route in routes
        if "/" in route["dst"]  # neither the default route nor that of the address itself
        and not route.keys() & {"gateway", "via", "nexthops", "type"}
        and not route["dev"].startswith(_CONTAINER_INTERFACE_PREFIXES)
    ]
    best = max(direct, key=lambda route: int(route["dst"].partition("/")[2]), default=None)
    if best is None:
        return None
    network = ipaddress.ip_network(best["dst"])
    is_host_address = address not in (str(network[0]), str(network[-1]))
    return str(best["dev"]) if is_host_address else None


def render_config(router: VirtualRouter, interface: str, directory: str, rm_path: str) -> str:
    """Return keepalived's configuration.

    The daemon keeps creating the heartbeat file and keepalived keeps removing it, which fails once
    the daemon has stopped or hangs.
    """
    # The kernel never chooses a deprecated IPv6 address as the source of a connection.
    options = " preferred_lft 0" if router.version == 6 else ""
    return f"""\
global_defs {{
  vrrp_version 3
  vrrp_mcast_group{router.version} {router.group}
  vrrp_priority -20
  vrrp_no_swap
  max_auto_priority -1
  script_user root
  enable_script_security
  vrrp_higher_prio_send_advert true
  vrrp_garp_master_delay 1
  vrrp_garp_lower_prio_delay 1
  vrrp_garp_master_refresh {_ANNOUNCE_INTERVAL_S}
}}
track_file standing {{
  file "{directory}/{PRIORITY_FILE}"
  weight 1
}}
vrrp_script daemon {{
  script "{rm_path} {directory}/{HEARTBEAT_FILE}"
  interval {_HEARTBEAT_CHECK_INTERVAL_S}
  fall {DAEMON_ABSENCE_MAX_S // _HEARTBEAT_CHECK_INTERVAL_S}
  weight -{_ABSENCE_PENALTY}
}}
vrrp_instance dray {{
  state BACKUP
  interface {interface}
  virtual_router_id {router.router_id}
  priority 1
  advert_int {ADVERT_INTERVAL_S}
  virtual_ipaddress {{
    {router.cidr}{options}
  }}
  track_file {{
    standing
  }}
  track_script {{
    daemon
  }}
}}
"""


def render_priority(priority: int) -> bytes:
    """Return the priority file, whose number keepalived adds to the configured priority of 1."""
    return b"%d\n" % (priority - 1)


def render_table_removal(router: VirtualRouter) -> str:
    """Return the nftables commands that delete an address's table, if it exists."""
    table = f"table {router.family} {router.table_name}"
    return f"add {table}\ndelete {table}\n"


def render_handover_table(router: VirtualRouter, interface: str) -> str:
    """Return the nftables table that keeps TCP connections open when a holder steps down.

    A holder that steps down advertises a low priority first, and the table remembers its address.
    The next holder passes it the packets of connections that it does not know, instead of resetting
    them. A holder that has lost power is not remembered, so its clients get their reset at once.
    """
    ip = router.family
    # With offsets from the transport header, nftables 1.0.6 aborts whenever it lists the ruleset.
    header_bits = 320 if router.version == 6 else 160
    router_id, priority = f"@nh,{header_bits + 8},8", f"@nh,{header_bits + 16},8"
    advert = (
        f"{ip} daddr {router.group} meta l4proto {VRRP_PROTOCOL} {router_id} {router.router_id}"
    )
    arriving = f'iifname "{interface}" {ip} daddr {router.address}'
    unknown = "tcp flags & syn == 0 ct state new,invalid fib daddr type local"
    lines = (
        f"table {ip} {router.table_name} {{",
        f"map previous {{ type iface_index : ipv{router.version}_addr; size 256; "
        "flags dynamic,timeout; }",
        "chain pre {",
        "type filter hook prerouting priority -150; policy accept;",
        f"{advert} {priority} < {_SERVING_MIN} "
        f"update @previous {{ iif timeout {HANDOVER_S}s : {ip} saddr }}",
        # Another node has taken over. Before nftables 1.0.9, a rule cannot delete from a map.
        f"{advert} {priority} >= {_SERVING_HOLDER_MIN} "
        f"update @previous {{ iif timeout 10ms : {ip} saddr }}",
        f'{arriving} {unknown} dup to iif map @previous device "{interface}" drop',
        "}",
        # A client sends such a packet again, to the holder. The host's firewall might reject it.
        "chain forward {",
        "type filter hook forward priority -10; policy accept;",
        f"{arriving} drop",
        "}",
        "}",
    )
    return render_table_removal(router) + "\n".join(lines) + "\n"
