"""Plans the ip6tables rules that apply `DOCKER-USER` to IPv6 clients of published ports.

Docker forwards such clients to a container with an IPv6 address, through that chain. dray's proxy
receives them on the host, so they pass `INPUT` instead. The jumps are at the end of `INPUT`, and
only under the policy ACCEPT: an accept in `DOCKER-USER` must not open what `INPUT` closes.
"""

from __future__ import annotations

import ipaddress
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Final

from dray.node.network.core.forward_rules import USER_CHAIN, has_admin_rules
from dray.node.network.core.observed import parse_iptables_rules

_PORTS_PER_RULE: Final = 15  # the limit of `multiport`
_JUMP_PATTERN: Final = re.compile(
    rf"-A INPUT (-d \S+ )?! -i lo -p (tcp|udp) -m multiport --dports \S+ "
    rf"-m comment --comment dray -j {USER_CHAIN}"
)


def plan_port_jumps(
    listing: str, listeners: Iterable[tuple[str, str, int]], *, keeps_others: bool = False
) -> list[str]:
    """Return the arguments of the `ip6tables` commands that are needed, in order.

    Args:
        listing: What `ip6tables -S` printed.
        listeners: The proxy's protocols, addresses and ports.
        keeps_others: It may have more listeners, whose rules must stay.
    """
    chains = parse_iptables_rules(listing)
    is_needed = "-P INPUT ACCEPT" in listing and has_admin_rules(chains.get(USER_CHAIN, ()))
    wanted = list(_list_jumps(listeners)) if is_needed else []
    rules = list(chains.get("INPUT", ()))
    present = [rule for rule in rules if _JUMP_PATTERN.fullmatch(rule)]
    if keeps_others and is_needed:
        wanted = list(dict.fromkeys([*present, *wanted]))
    if present == wanted == rules[len(rules) - len(wanted) :]:
        return []
    return [*(f"-D{rule[2:]}" for rule in present), *wanted]


def _is_bindable(address: str) -> bool:
    try:
        return ipaddress.IPv6Address(address).ipv4_mapped is None
    except ValueError:  # not an address
        return False


def _list_jumps(listeners: Iterable[tuple[str, str, int]]) -> Iterator[str]:
    for (protocol, address), group in itertools.groupby(sorted(listeners), lambda key: key[:2]):
        if not _is_bindable(address):
            continue
        ports = [str(port) for _, _, port in group]
        destination = "" if address == "::" else f"-d {address.partition('%')[0]}/128 "
        for start in range(0, len(ports), _PORTS_PER_RULE):
            yield (
                f"-A INPUT {destination}! -i lo -p {protocol} -m multiport "
                f"--dports {','.join(ports[start : start + _PORTS_PER_RULE])} "
                f"-m comment --comment dray -j {USER_CHAIN}"
            )
