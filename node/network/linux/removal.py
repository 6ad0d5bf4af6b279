"""Removes dray's interfaces, routes and firewall rules from the host.

`net.ipv4.ip_forward` stays on because Docker needs it, and kernel modules stay loaded.
Per-interface sysctls disappear with their interfaces. The functions are idempotent and block.
"""

from __future__ import annotations

import contextlib
from typing import Final

from dray.machine.tools import CommandFailed, run_tool
from dray.node.network.core.accept_rules import (
    DOCKER_NFT_TABLE,
    DOCKER_RAW_CHAIN,
    find_dray_rule_handles,
    find_dray_rules,
)
from dray.node.network.core.observed import parse_iptables_rules, parse_links
from dray.node.network.core.plan import UNREACHABLE_ROUTE_METRIC
from dray.node.network.core.table.admission import RETRY_LINK
from dray.node.network.core.table.ruleset import BRIDGE_NAME, NFT_TABLE_NAME, TUNNEL_NAME
from dray.node.network.core.wireguard import INTERFACE_NAMES
from dray.node.network.linux import kernel
from dray.node.network.linux.kernel import remove_tunnel_from_trusted_zone
from dray.node.network.linux.wireguard import remove_wireguard

_DRAY_LINK_KINDS: Final = {TUNNEL_NAME: "vxlan", BRIDGE_NAME: "bridge", RETRY_LINK: "veth"}


def remove_host_network_config() -> None:
    """Remove interfaces, routes, dray's table, and its rules in other firewalls.

    Call it when the engine's network is gone, which would need its bridge.

    Raises:
        DrayError: A tool is missing or failed; what was removed before stays so.
    """
    links = parse_links(run_tool("ip", "-j", "-d", "address", "show"))
    for name, kind in _DRAY_LINK_KINDS.items():
        if name in links and links[name].kind == kind:
            run_tool("ip", "link", "delete", name)
    for route in kernel.read_routes():
        if (route.kind, route.metric) == ("unreachable", UNREACHABLE_ROUTE_METRIC):
            words = ("unreachable", route.destination, "metric", str(UNREACHABLE_ROUTE_METRIC))
            run_tool("ip", "route", "delete", *words)
    for table in ("filter", "raw"):
        _remove_accept_rules(table)
    _remove_docker_accept_rules()
    # This works whether the table exists or not.
    run_tool("nft", f"add table ip {NFT_TABLE_NAME}; delete table ip {NFT_TABLE_NAME}")
    remove_wireguard()
    for name in (TUNNEL_NAME, *INTERFACE_NAMES):
        remove_tunnel_from_trusted_zone(name)


def _remove_accept_rules(table: str) -> None:
    iptables = (*kernel.IPTABLES_COMMAND, "-t", table)
    try:
        output = run_tool(*iptables, "-S")
    except CommandFailed:  # the kernel has no such table
        return
    for chain, rules in parse_iptables_rules(output).items():
        dray_rules = find_dray_rules(rules)
        for rule in dray_rules:
            run_tool(*iptables, "-D", *rule.split()[1:])
        if len(dray_rules) == len(rules) and f"-P {chain} ACCEPT" in output.splitlines():
            remove_empty_chain(table, chain)


def remove_empty_chain(table: str, chain: str, family: str = "ip") -> None:
    """Remove a chain, and its table, that iptables has made for dray's rules alone."""
    with contextlib.suppress(CommandFailed):  # iptables does not use nftables here
        run_tool("nft", "delete", "chain", family, table, chain)
        if "chain" not in run_tool("nft", "list", "table", family, table):
            run_tool("nft", "delete", "table", family, table)


def _remove_docker_accept_rules() -> None:
    """Remove the accepts in Docker's nftables backend; one of them went with the bridge."""
    chain = ("ip", DOCKER_NFT_TABLE, DOCKER_RAW_CHAIN)
    with contextlib.suppress(CommandFailed):  # Docker uses iptables, or is replacing the chain
        for handle in find_dray_rule_handles(run_tool("nft", "-a", "list", "chain", *chain)):
            run_tool("nft", "delete", "rule", *chain, "handle", str(handle))
