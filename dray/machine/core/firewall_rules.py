"""Parses ufw, firewalld and nftables rules, and builds the commands that open ports.

Ports are written like "4790/udp".
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

FIREWALL_TOOLS: Final = ("ufw", "firewalld")
# "7400:7401/tcp  ALLOW  192.0.2.0/24", "Anywhere on eth1  ALLOW IN  Anywhere"; not of IPv6.
_UFW_ALLOW_RULE_PATTERN: Final = re.compile(
    r"^(?:\S+ )?(Anywhere|[\d,:]+)(?:/(tcp|udp))?(?: on \S+)? +(?:ALLOW|LIMIT)(?! OUT| FWD)",
    re.MULTILINE,
)
_FIREWALLD_PORT_PATTERN: Final = re.compile(r"([\d-]+)/(tcp|udp)")


def open_ports_command(ports: Iterable[str], tools: tuple[str, ...] = ()) -> str:
    """Return the commands that open ports, for these tools; none: for all."""
    return "; ".join(_allow_port_commands(tuple(ports), tools or FIREWALL_TOOLS))


def _allow_port_commands(ports: tuple[str, ...], tools: tuple[str, ...]) -> Iterator[str]:
    if "ufw" in tools:
        numbers: dict[str, list[str]] = {}
        for port in ports:
            number, _, protocol = port.partition("/")
            numbers.setdefault(protocol, []).append(number)
        yield " && ".join(
            f"ufw allow {','.join(port_numbers)}/{protocol_name}"
            for protocol_name, port_numbers in numbers.items()
        )
    if "firewalld" in tools:
        added = " ".join(f"--add-port={port}" for port in ports)
        yield f"firewall-cmd --permanent {added} && firewall-cmd --reload"


def find_blocked_ports(ports: Iterable[str], tool: str, listing: str) -> tuple[str, ...]:
    """Return the given ports that no rule allows from any source.

    Args:
        tool: One of `FIREWALL_TOOLS`.
        listing: What `ufw status` or `firewall-cmd --list-ports` printed.
    """
    rules = (_UFW_ALLOW_RULE_PATTERN if tool == "ufw" else _FIREWALLD_PORT_PATTERN).findall(listing)
    return tuple(
        port
        for port in ports
        if not any(_rule_allows(numbers, protocol, port) for numbers, protocol in rules)
    )


def _rule_allows(numbers: str, protocol: str, port: str) -> bool:
    number, _, wanted = port.partition("/")
    if protocol not in {"", wanted}:
        return False
    if numbers == "Anywhere":
        return True
    port_ranges = [re.split("[:-]", part) for part in numbers.split(",") if part]
    return any(int(bounds[0]) <= int(number) <= int(bounds[-1]) for bounds in port_ranges)


def find_default_drop_chains(ruleset: str, hook: str) -> tuple[str, ...]:
    """Return the chains with the policy drop, such as "inet filter input".

    iptables' own are left out, as dray adds its accepts there. A drop in another table holds
    whatever dray accepts, so only the administrator can let containers' packets through.

    Args:
        ruleset: What `nft -s -t list ruleset` printed.
        hook: "input" or "forward".
    """
    chains, table, chain = [], "", ""
    for line in ruleset.splitlines():
        words = line.split()
        if line.startswith("table "):
            table = " ".join(words[1:3])
        elif words[:1] == ["chain"]:
            chain = words[1]
        elif f" hook {hook} " in line and "policy drop" in line and table != "ip filter":
            chains.append(f"{table} {chain}")
    return tuple(chains)
