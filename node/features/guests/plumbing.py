"""Connects a guest to the node's bridge, and its DNS queries to the node's server; blocks.

A container on a user-defined network asks Docker's resolver, at a loopback address. No driver can
add names to that, and it forwards from the host's namespace, where the asker is unknown. So a rule
in the container's namespace sends its queries to the node, which asks Docker's resolver for all
names that are not the cluster's.
"""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path
from typing import Final

from dray.errors import DeadlineExceeded
from dray.machine.tools import CommandFailed, run_tool
from dray.node.dns.core.resolv_conf import DNS_PORT, DOCKER_RESOLVER, DOCKER_RESOLVER_CLIENT
from dray.node.features.guests.core import Guest
from dray.node.network.core.table.ruleset import BRIDGE_NAME, NFT_TABLE_NAME, AddressLayout
from dray.node.system.netns import enter_netns
from dray.utils.polling import poll_blocking

NETNS_POLL_INTERVAL_S: Final = 0.002
NETNS_TIMEOUT_S: Final = 300.0
_SYSCTLS: Final = Path("/proc/sys/net/ipv4/conf/all")  # of the calling thread's namespace
_ROUTE_LOCALNET: Final = _SYSCTLS / "route_localnet"
# Neighbours learn each address only with its own interface, and replies may leave by another.
_SHARED_SUBNET_SYSCTLS: Final = {"arp_ignore": "1", "arp_announce": "2", "rp_filter": "2"}
_DELETE_TABLE: Final = f"table ip {NFT_TABLE_NAME}\ndelete table ip {NFT_TABLE_NAME}\n"


def create_veth(guest: Guest, mtu: int) -> None:
    """Create a guest's veth pair, with both ends in the host's namespace."""
    _run_ip(
        f"link add {guest.host_interface} mtu {mtu} type veth "
        f"peer name {guest.container_interface} mtu {mtu} address {guest.mac_address}",
        f"link set {guest.host_interface} master {BRIDGE_NAME} up",
    )


def delete_veth(guest: Guest) -> None:
    """Delete a guest's veth pair, if it has one."""
    with contextlib.suppress(CommandFailed):  # it went with the container's namespace
        _run_ip(f"link delete {guest.host_interface}")


def add_further_interface(guest: Guest, layout: AddressLayout) -> None:
    """Move a guest's veth into a running container that has another one on the same subnet.

    The engine refuses that.
    """
    name = guest.container_interface
    with enter_netns(guest.netns):
        for setting, value in _SHARED_SUBNET_SYSCTLS.items():
            (_SYSCTLS / setting).write_text(value)
        inside = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        _run_ip(f"link set {name} netns /proc/{os.getpid()}/fd/{inside}")
    finally:
        os.close(inside)
    with enter_netns(guest.netns):
        _run_ip(
            f"address add {guest.address}/{layout.subnet.partition('/')[2]} dev {name}",
            f"link set {name} up",
        )


def restore_routes(netns: str, layout: AddressLayout) -> None:
    """Route the cluster through a remaining interface: the routes may have gone with another."""
    # The container has ended.
    with contextlib.suppress(OSError, CommandFailed), enter_netns(netns):
        ranges = (layout.range_cidr, layout.vip_range_cidr)
        _run_ip(*(f"route replace {cidr} via {layout.gateway}" for cidr in ranges))


def has_netns(path: str) -> bool:
    """Return whether the engine has bound a container's namespace to its path."""
    return os.path.ismount(path)


def redirect_dns(netns: str, server: str, has_left: threading.Event) -> None:
    """Send a container's queries to the node's server, as soon as its namespace exists.

    Before Docker 28, a driver is called before the namespace is made, and not again. The engine
    then still has to configure its resolver and every interface, which takes many times as long as
    this does.

    Raises:
        DrayError: The namespace did not appear, or nft failed.
        OSError: It cannot be entered.
    """
    for _ in poll_blocking(NETNS_POLL_INTERVAL_S, NETNS_TIMEOUT_S):
        if has_left.is_set():
            return
        if has_netns(netns):
            with enter_netns(netns):
                run_tool("nft", "-f", "-", text=_DELETE_TABLE + _render_table(server))
                _ROUTE_LOCALNET.write_text("1")  # the queries have a loopback source at first
            return
    raise DeadlineExceeded(f"the container's network namespace {netns} did not appear")


def restore_dns(netns: str) -> None:
    """Give a container that has left all networks of the cluster back to Docker's resolver."""
    # The container has ended.
    with contextlib.suppress(OSError), enter_netns(netns):
        _ROUTE_LOCALNET.write_text("0")
        run_tool("nft", "-f", "-", text=_DELETE_TABLE)


def _render_table(server: str) -> str:
    query = f"meta l4proto {{ tcp, udp }} th dport {DNS_PORT}"
    return f"""table ip {NFT_TABLE_NAME} {{
    chain out {{
        type nat hook output priority -110; policy accept;
        ip daddr {DOCKER_RESOLVER} ip saddr != {DOCKER_RESOLVER_CLIENT} {query} dnat to {server}
    }}
    chain post {{
        type nat hook postrouting priority 90; policy accept;
        ip saddr 127.0.0.0/8 ip daddr {server} masquerade
    }}
    chain raw {{
        type filter hook prerouting priority -300; policy accept;
        iifname != "lo" ip daddr 127.0.0.0/8 drop
    }}
}}
"""


def _run_ip(*commands: str) -> None:
    run_tool("ip", "-batch", "-", text="\n".join(commands) + "\n")
