"""Generates the table `ip6 dray`, which isolates and masquerades the containers' IPv6 traffic.

It holds no state of its own: its members are those of the IPv4 table, mapped into the IPv6 range.
So it also follows that table's handover after a restart of the daemon.

Every packet between containers is checked, not only a connection's first. Sharing a network is
symmetric, so replies pass too, and the next container with an address inherits no connection.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from typing import Final

from dray.cluster.ipv6 import map_to_ipv6
from dray.node.network.core.table.isolation import TaskFirewallInfo
from dray.node.network.core.table.ruleset import (
    BRIDGE_NAME,
    NFT_TABLE_NAME,
    TUNNEL_NAME,
    AddressLayout,
)
from dray.node.network.core.table.state import (
    ELEMENTS_PER_COMMAND,
    network_group_chain_name,
    network_set_name,
)

TABLE6: Final = f"ip6 {NFT_TABLE_NAME}"
_DEVICES: Final = f'{{ "{BRIDGE_NAME}", "{TUNNEL_NAME}" }}'


def list_mirrored_sets(tasks: Collection[TaskFirewallInfo]) -> list[str]:
    """Return the sets of the IPv4 table that the table needs for these tasks."""
    networks = {network_set_name(network) for task in tasks for network in task.networks}
    return ["gateways", *(["known"] if tasks else []), *sorted(networks)]


def render_table6(
    layout: AddressLayout, range6: str, tasks: Sequence[TaskFirewallInfo], uplinks: Sequence[str]
) -> str:
    """Return the commands that replace the table; the mirrored sets are empty afterwards.

    Args:
        layout: The IPv4 addresses.
        range6: The cluster's IPv6 range.
        tasks: This node's tasks that have an IPv6 address.
        uplinks: Interfaces between which the host forwarded nothing before dray made it a router.
    """
    subnet6 = map_to_ipv6(range6, layout.subnet)
    groups = {network_group_chain_name("to", task.networks): task.networks for task in tasks}
    names = ", ".join(f'"{name}"' for name in uplinks)
    ports = ", ".join(map(str, layout.ports_closed_to_containers))
    lines = [
        f"table {TABLE6}",
        f"delete table {TABLE6}",
        f"table {TABLE6} {{",
        *(f"set {name} {{ type ipv6_addr; }}" for name in ("egress", *list_mirrored_sets(tasks))),
        "set own { type ipv6_addr; }",
        "set sources { type ipv6_addr . ether_addr; }",
        "map locals { type ipv6_addr : verdict; }",
        *_chain("deny", "meta l4proto tcp reject with tcp reset", "reject"),
        # A source that gossip has not reported yet is dropped, so that TCP retries.
        *_chain("refuse", "ip6 saddr @known goto deny" if tasks else "", "drop"),
        *(
            line
            for name, networks in sorted(groups.items())
            for line in _chain(
                name, *(f"ip6 saddr @{network_set_name(n)} accept" for n in networks), "goto refuse"
            )
        ),
        *_forward_chains(range6, subnet6, f"{{ {names} }}" if names else ""),
        *_proxy_reply_chains(range6, subnet6, map_to_ipv6(range6, layout.gateway)),
        *_chain(
            "raw",
            "type filter hook prerouting priority -300; policy accept;",
            f'iifname "{TUNNEL_NAME}" ip6 saddr {subnet6} drop',
            f'iifname "{TUNNEL_NAME}" ip6 saddr != {range6} drop',
            f'iifname {{ "lo", "{BRIDGE_NAME}", "{TUNNEL_NAME}" }} accept',
            f"ip6 saddr {range6} drop",
            f"ip6 daddr {range6} drop",
        ),
        *_chain(
            "input",
            "type filter hook input priority -5; policy accept;",
            f"iifname {_DEVICES} tcp dport {{ {ports} }} goto deny" if ports else "",
        ),
        *_chain(
            "output",
            "type filter hook output priority -5; policy accept;",
            f'oifname "{BRIDGE_NAME}" icmpv6 type nd-redirect drop',
        ),
        *_chain(
            "post",
            "type nat hook postrouting priority 95; policy accept;",
            f"ip6 saddr {subnet6} oifname != {_DEVICES} ip6 daddr != {range6} masquerade",
        ),
        "}",
        *(command for task in tasks for command in _task_commands(task)),
    ]
    return "\n".join(lines) + "\n"


def _chain(name: str, *rules: str) -> list[str]:
    return [f"chain {name} {{", *filter(None, rules), "}"]


def _forward_chains(range6: str, subnet6: str, uplinks: str) -> list[str]:
    return [
        *_chain(
            "inbound",
            f"ip6 daddr != {subnet6} drop",  # link-local and multicast packets on the bridge
            f"ip6 saddr != {range6} ct state established accept",
            f"ip6 saddr != {range6} drop",
            "ct direction reply tcp flags & rst == rst accept",  # another node's refusal
            f'iifname "{TUNNEL_NAME}" ip6 saddr @gateways accept',
            "ip6 daddr vmap @locals",
            # A verdict map is empty while the table is replaced; that must reset no connection.
            "ip6 daddr @own drop",
            "goto refuse",
        ),
        *_chain(
            "outbound",
            f'oifname "{TUNNEL_NAME}" accept',  # the destination's node decides
            f"ip6 daddr != {range6} ip6 saddr @egress accept",
            "goto deny",
        ),
        *_chain(
            "forward",
            "type filter hook forward priority -5; policy accept;",
            f'iifname "{BRIDGE_NAME}" ip6 saddr . ether saddr != @sources drop',
            "ct state related accept",
            f'oifname "{BRIDGE_NAME}" goto inbound',
            f'iifname "{BRIDGE_NAME}" goto outbound',
            f'iifname "{TUNNEL_NAME}" drop',
            f'oifname "{TUNNEL_NAME}" drop',
            f"iifname {uplinks} oifname {uplinks} drop" if uplinks else "",
        ),
    ]


def _proxy_reply_chains(range6: str, subnet6: str, gateway6: str) -> list[str]:
    """Return the chains that deliver replies to the proxy, which connects with a client's address.

    As in `return_path.py`, that address is replaced just for the routing decision. Only this host
    can open such a connection, since `raw` drops outside packets for the range.
    """
    reply = (
        f'iifname "{BRIDGE_NAME}" ct direction reply '
        f"ct original ip6 daddr {subnet6} ct original ip6 saddr != {range6}"
    )
    return [
        *_chain(
            "proxy_replace",
            "type filter hook prerouting priority -80; policy accept;",
            f"{reply} ip6 daddr set {gateway6}",
        ),
        *_chain(
            "proxy_restore",
            "type filter hook input priority -300; policy accept;",
            f"{reply} ip6 daddr set ct original ip6 saddr",
        ),
    ]


def _task_commands(task: TaskFirewallInfo) -> list[str]:
    elements = {
        "sources": f"{task.address6} . {task.mac_address}",
        "own": task.address6,
        "locals": f"{task.address6} : goto {network_group_chain_name('to', task.networks)}",
        **({"egress": task.address6} if task.allows_egress else {}),
    }
    return [f"add element {TABLE6} {name} {{ {element} }}" for name, element in elements.items()]


def render_member_changes(
    range6: str, before: Mapping[str, Set[str]], after: Mapping[str, Set[str]]
) -> str:
    """Return the commands that change the mirrored sets, given their IPv4 addresses by name."""
    lines = []
    for name, wanted in after.items():
        present = before.get(name, frozenset())
        for verb, addresses in (("delete", present - wanted), ("add", wanted - present)):
            keys = [map_to_ipv6(range6, address) for address in sorted(addresses)]
            lines += [
                f"{verb} element {TABLE6} {name} "
                f"{{ {', '.join(keys[at : at + ELEMENTS_PER_COMMAND])} }}\n"
                for at in range(0, len(keys), ELEMENTS_PER_COMMAND)
            ]
    return "".join(lines)
