"""Reads and changes the host's network and firewalls for a floating address; all of it blocks."""

from __future__ import annotations

import contextlib
import json
import socket
import struct
from typing import Final

from dray.machine.tools import CommandFailed, run_tool
from dray.node.network.floating.core import (
    ADVERT_INTERVAL_S,
    VRRP_PROTOCOL,
    VirtualRouter,
    choose_interface,
)
from dray.node.network.linux.kernel import read_firewalld_rules
from dray.utils.polling import poll_blocking

PROBE_TIMEOUT_S: Final = 1.2  # the kernel sends a second request after 1 s
_DISCARD_PORT: Final = 9
_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}


def find_interface(router: VirtualRouter) -> str | None:
    """Return the interface on the address's network; None if the host has none."""
    routes = run_tool("ip", "-j", f"-{router.version}", "route", "show", "match", router.cidr)
    return choose_interface(router.address, json.loads(routes or "[]"))


def remove_address(router: VirtualRouter) -> None:
    """Remove the address from any interface that has it as keepalived adds it."""
    for link in json.loads(run_tool("ip", "-j", "address", "show", "to", router.cidr)):
        for info in link.get("addr_info", ()):
            if f"{info.get('local')}/{info.get('prefixlen')}" == router.cidr:
                run_tool("ip", "address", "delete", router.cidr, "dev", link["ifname"])


def set_local_delivery(router: VirtualRouter, *, is_enabled: bool) -> None:
    """Let the proxy for IPv6 clients keep its connections after the address has left.

    The host does not answer neighbour solicitations for a local route. IPv4 connections need
    no route, because conntrack translates their address.
    """
    if router.version == 6:
        route = (router.cidr, "dev", "lo", "table", "local", "proto", "static")
        action = ("replace", "local") if is_enabled else ("flush",)
        run_tool("ip", "-6", "route", *action, *route)


def find_foreign_owner(router: VirtualRouter, interface: str) -> str | None:
    """Return the hardware address of a machine that has the address and is not its holder."""
    owner = _resolve_neighbour(router, interface)
    return None if owner is None or _receives_adverts(router, interface) else owner


def _resolve_neighbour(router: VirtualRouter, interface: str) -> str | None:
    """Have the kernel ask for the address by ARP or neighbour discovery."""
    entry = ("to", router.address, "dev", interface)
    run_tool("ip", "neighbour", "flush", *entry)
    with socket.socket(_FAMILIES[router.version], socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        probe.sendto(b"", (router.address, _DISCARD_PORT))
    for _ in poll_blocking(PROBE_TIMEOUT_S / 4, PROBE_TIMEOUT_S):
        for neighbour in json.loads(run_tool("ip", "-j", "neighbour", "show", *entry) or "[]"):
            if "lladdr" in neighbour:
                return str(neighbour["lladdr"])
    return None


def _receives_adverts(router: VirtualRouter, interface: str) -> bool:
    family, index = _FAMILIES[router.version], socket.if_nametoindex(interface)
    group = socket.inet_pton(family, router.group)
    with socket.socket(family, socket.SOCK_RAW, VRRP_PROTOCOL) as listener:
        if router.version == 6:
            listener.bind((router.group, 0, 0, index))
            request = struct.pack("16sI", group, index)
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
        else:
            listener.bind((router.group, 0))
            request = struct.pack("4s4xi", group, index)
            listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
        listener.settimeout(ADVERT_INTERVAL_S)
        for _ in poll_blocking(0.0, 4 * ADVERT_INTERVAL_S):
            with contextlib.suppress(TimeoutError):  # the loop has the deadline
                # An advertisement ends with its address.
                if listener.recv(2_048).endswith(socket.inet_pton(family, router.address)):
                    return True
    return False


def set_adverts_allowed(router: VirtualRouter, *, is_allowed: bool) -> None:
    """Add or remove the rules that let advertisements through iptables, ufw and firewalld."""
    iptables = ("ip6tables" if router.version == 6 else "iptables", "-w", "5")
    match = ("-d", router.group, "-p", str(VRRP_PROTOCOL))
    rule = ("INPUT", *match, "-m", "comment", "--comment", router.table_name, "-j", "ACCEPT")
    if (router.table_name in run_tool(*iptables, "-S", "INPUT")) != is_allowed:
        run_tool(*iptables, "-I" if is_allowed else "-D", *rule)
    rules = read_firewalld_rules()
    if rules is not None and (f"daddr {router.group} " in rules) != is_allowed:
        _change_firewalld(router, "add" if is_allowed else "remove")


def _change_firewalld(router: VirtualRouter, action: str) -> None:
    try:
        zone = run_tool("firewall-cmd", f"--get-zone-of-interface={find_interface(router)}")
    except CommandFailed:  # the interface is in no zone
        zone = run_tool("firewall-cmd", "--get-default-zone")
    rule = (
        f"rule family=ipv{router.version} destination address={router.group} "
        f"protocol value={VRRP_PROTOCOL} accept"
    )
    # Without the permanent rule, a reload of firewalld would make this node a second holder.
    for scope in (("--permanent",), ()):
        run_tool("firewall-cmd", *scope, f"--zone={zone.strip()}", f"--{action}-rich-rule={rule}")


def has_handover_table(router: VirtualRouter) -> bool:
    """Return whether the address's nftables table exists."""
    try:
        run_tool("nft", "list", "chain", router.family, router.table_name, "forward")
    except CommandFailed:  # it does not exist
        return False
    return True
