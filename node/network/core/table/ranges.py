"""Generates and parses the chain that forwards long port ranges, with one rule for each backend.

No socket reserves a range's ports, since the host needs them for its own connections. Replies to
those belong to tracked flows, which never reach this chain. The host's servers keep their ports
through `HOST_PORTS_SET`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from dray.cluster.ports import DAEMON_PORTS
from dray.node.network.core.table.ruleset import (
    AFFINITY_BUCKETS,
    AFFINITY_HASH_SEED,
    HOST_PORTS_SET,
    NFT_TABLE_NAME,
    RANGES_CHAIN,
)

RANGE_FAMILY: Final = "range"
# Not a set of the kernel's: its keys are matches, and its values are from `format_backends`.
RANGE_RULES: Final = f"{RANGE_FAMILY}s"
RANGE_BACKENDS_MAX: Final = AFFINITY_BUCKETS
_EPHEMERAL_PORT_MIN: Final = 32_768
_RULE_PATTERN: Final = re.compile(r'dnat (?:ip )?to ([\d.]+) comment "(pick|stick) ([^"]+)"')


def format_range_match(protocol: str, host_ip: str, first: int, last: int) -> str:
    """Return the match of a range's packets; an empty `host_ip` stands for all addresses."""
    return (f"ip daddr {host_ip} " if host_ip else "") + f"{protocol} dport {first}-{last}"


def format_backends(addresses: Sequence[str], *, is_sticky: bool) -> str:
    """Return the value of a range's entry."""
    count = min(len(addresses), RANGE_BACKENDS_MAX)
    # Evenly spaced, which roughly keeps the weights of a canary update.
    chosen = (addresses[place * len(addresses) // count] for place in range(count))
    return " ".join(("stick" if is_sticky else "pick", *chosen))


def render_range_chain(backends_by_match: Mapping[str, str]) -> list[str]:
    """Return the commands that replace the chain's rules."""
    on_one_address: list[str] = []
    on_all: list[str] = []
    for match, backends in sorted(backends_by_match.items()):
        (on_one_address if match.startswith("ip ") else on_all).extend(_list_rules(match, backends))
    transport = "meta l4proto { tcp, udp }"
    rules = [
        f"{transport} th dport {{ {', '.join(map(str, DAEMON_PORTS))} }} return",
        f"meta l4proto . th dport @{HOST_PORTS_SET} return",
        *on_one_address,
        # Programs open such ports for a moment, too briefly for the set.
        f"ip daddr 127.0.0.0/8 {transport} th dport >= {_EPHEMERAL_PORT_MIN} return",
        *on_all,
    ]
    chain = f"ip {NFT_TABLE_NAME} {RANGES_CHAIN}"
    additions = [f"add rule {chain} {rule}" for rule in rules] if backends_by_match else []
    return [f"flush chain {chain}", *additions]


def _list_rules(match: str, backends: str) -> list[str]:
    kind, *addresses = backends.split()
    count = len(addresses)
    choices = [
        f"jhash ip saddr mod {count} seed {AFFINITY_HASH_SEED:#x} == {place} "
        if kind == "stick"
        else f"numgen random mod {count - place} == 0 "
        for place in range(count - 1)
    ]
    return [
        f'{match} {choice}dnat to {address} comment "{kind} {match}"'
        for choice, address in zip((*choices, ""), addresses, strict=True)
    ]


def parse_range_chain(listing: str) -> dict[tuple[str, bool], list[str]]:
    """Return the backends in a listing of the table, by match and by whether they are sticky."""
    backends: dict[tuple[str, bool], list[str]] = {}
    for address, kind, match in _RULE_PATTERN.findall(listing):
        backends.setdefault((match, kind == "stick"), []).append(address)
    return backends
