"""Decides whether the host restricts its published ports, and plans the `tc` filters for that.

See `table/admission.py` for what happens to the packets. A host without restrictions gets no
filter and no rule.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from dray.node.network.core.accept_rules import DOCKER_NFT_TABLE
from dray.node.network.core.forward_rules import has_admin_rules, has_foreign_rules
from dray.node.network.core.observed import Link, ObservedNetwork, Route, parse_nft_chains
from dray.node.network.core.table.admission import RETRY_LINK, PortPolicy
from dray.node.network.core.table.ruleset import TUNNEL_NAME

CLIENT_ROUTES_MAX: Final = 512  # the widest ones are kept
_BINDING_OPTION: Final = "com.docker.network.bridge.host_binding_ipv4"
_FALSE_FLAG_VALUES: Final = ("0", "f", "F", "false", "False", "FALSE")  # of Go's `ParseBool`
_ALL_ADDRESSES: Final = "0.0.0.0"  # noqa: S104 - compared, not bound
_UPLINK_NAME: Final = re.compile(r"(?!dray|lo$)[\w.@+-]+", re.ASCII)
_DOCKER_BRIDGE_NAME: Final = re.compile(r"docker0|docker_gwbridge|br-[0-9a-f]{12}")
_DOCKER_RAW_RULE: Final = re.compile(
    rf"-A PREROUTING -d \S+ ! -i (\S+|(lo|{_DOCKER_BRIDGE_NAME.pattern}) .*) -j DROP"
)
# `iptables -S` shows the first three. firewalld accepts whatever was translated, unless it has
# `StrictForwardPorts`, which adds `_STRICT_FIREWALLD_RULE`.
_KNOWN_TABLE: Final = re.compile(
    rf"ip (filter|nat|raw|{DOCKER_NFT_TABLE})|inet firewalld|\S+ dray(_\w+)?"
)
_STRICT_FIREWALLD_RULE: Final = "jump filter_FORWARD_dnat"
_MAY_DROP: Final = re.compile(
    r"type filter hook (prerouting|forward) .*\b(drop|reject|jump|goto|vmap|queue)\b",
    re.DOTALL | re.IGNORECASE,
)
# Without options in the IP header, the flags are at offset 33.
_TCP_WITHOUT_SYN: Final = "match ip protocol 6 0xff match u8 5 0x0f at 0 match u8 0 0x02 at 33"


def parse_engine_policy(
    flags: Mapping[str, Sequence[str]], settings: Mapping[str, object]
) -> PortPolicy:
    """Return what the engine's flags and its daemon.json say about published ports."""
    options = settings.get("default-network-opts")
    bridge = options.get("bridge") if isinstance(options, dict) else None
    prefix = f"bridge={_BINDING_OPTION}="
    # Docker applies `ip` only to its default bridge, but dray has one network for all containers.
    addresses = (
        *(
            value.removeprefix(prefix)
            for value in reversed(flags.get("default-network-opt", ()))
            if value.startswith(prefix)
        ),
        bridge.get(_BINDING_OPTION) if isinstance(bridge, dict) else None,
        *reversed(flags.get("ip", ())),
        settings.get("ip"),
    )
    address = next((str(address) for address in addresses if address), _ALL_ADDRESSES)
    try:
        address = str(ipaddress.ip_address(address))
    except ValueError:  # the engine publishes nothing then
        address = "127.0.0.1"
    is_off = flags.get("iptables", [""])[-1] in _FALSE_FLAG_VALUES
    return PortPolicy(
        "" if address == _ALL_ADDRESSES else address,
        passes_input=is_off or settings.get("iptables") is False,
    )


def has_port_rules(observed: ObservedNetwork, nft_listing: str) -> bool:
    """Return whether the firewall may drop a connection to a published port.

    The rules are not interpreted: the firewall itself judges the copies.

    Args:
        nft_listing: What `nft -s -t list ruleset` printed for the families `ip` and `inet`.
    """
    raw_rules = (
        rule for rule in observed.raw_prerouting_rules or () if not _DOCKER_RAW_RULE.fullmatch(rule)
    )
    return (
        has_admin_rules(observed.user_rules)
        or has_foreign_rules(observed.forward_rules)
        or any(not rule.endswith(" -j ACCEPT") for rule in raw_rules)
        or _STRICT_FIREWALLD_RULE in nft_listing
        or any(
            _MAY_DROP.search(rules)
            for table in re.findall(r"^table (\S+ \S+) \{", nft_listing, re.MULTILINE)
            if not _KNOWN_TABLE.fullmatch(table)
            for rules in parse_nft_chains(nft_listing, table).values()
        )
    )


def list_client_routes(
    links: Mapping[str, Link], main: Iterable[Route], all_tables: Iterable[Route], node_address: str
) -> list[tuple[str, str]]:
    """Return the networks of clients, each with its interface; the narrowest one comes first.

    Other tables count for VPNs such as Tailscale, but not their default routes: clients from the
    internet still arrive on the main table's interface.
    """
    own = (
        Route("default", live_device=link.name)
        for link in links.values()
        if any(cidr.startswith(f"{node_address}/") for cidr in link.addresses)
    )
    narrow = (route for route in all_tables if route.destination != "default")
    devices: dict[ipaddress.IPv4Network, str] = {}
    for route in (*sorted(main, key=lambda route: route.metric), *narrow, *own):
        link = links.get(route.live_device)
        if (
            route.kind == "unicast"
            and link
            and link.addresses
            and _UPLINK_NAME.fullmatch(link.name)
        ):
            network = "0.0.0.0/0" if route.destination == "default" else route.destination
            devices.setdefault(ipaddress.IPv4Network(network), link.name)
    networks = sorted(devices, key=lambda network: (-network.prefixlen, network))
    return [(str(network), devices[network]) for network in networks[-CLIENT_ROUTES_MAX:]]


def add_uplinks(
    policy: PortPolicy, routes: Iterable[tuple[str, str]], links: Mapping[str, Link]
) -> PortPolicy:
    """Return a policy with the interfaces of `list_client_routes`."""
    uplinks, neighbours = [], []
    for name in sorted({name for _, name in _without_docker_bridges(routes)}):
        addresses = [cidr.partition("/")[0] for cidr in links[name].addresses]
        is_bound = policy.default_address in addresses
        uplinks.append((name, policy.default_address if is_bound else addresses[0]))
        hosts = ipaddress.IPv4Interface(links[name].addresses[0]).network.hosts()
        if neighbour := next((str(host) for host in hosts if str(host) not in addresses), ""):
            neighbours.append((name, neighbour))
    return replace(policy, uplinks=tuple(uplinks), neighbours=tuple(neighbours))


def _without_docker_bridges(routes: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Leave out networks that every node has: a client from there is not on this node's."""
    return (route for route in routes if not _DOCKER_BRIDGE_NAME.fullmatch(route[1]))


def plan_filters(
    policy: PortPolicy, routes: Sequence[tuple[str, str]], range_cidr: str
) -> list[str]:
    """Return the lines for `tc -batch`, for interfaces without filters."""
    tunnel = f"filter add dev {TUNNEL_NAME} ingress protocol ip"
    commands = [
        f"qdisc add dev {TUNNEL_NAME} clsact",
        f"{tunnel} prio 1 u32 match ip src {range_cidr} flowid :1",
        f"{tunnel} prio 1 u32 {_TCP_WITHOUT_SYN} flowid :1",
    ]
    for network, name in _without_docker_bridges(routes):
        mirror = f" action mirred ingress mirror dev {name}" * (2 if policy.passes_input else 1)
        commands.append(f"{tunnel} prio 2 u32 match ip src {network}{mirror}")
    if policy.needs_retry_link:
        commands.append(f"qdisc add dev {RETRY_LINK} clsact")
        sources = ((f"src {network}", name) for network, name in routes if policy.passes_input)
        commands += (
            f"filter add dev {RETRY_LINK} egress protocol ip prio 1 u32 match ip {match} "
            f"action mirred ingress redirect dev {name}"
            for match, name in ((f"dst {range_cidr}", TUNNEL_NAME), *sources)
        )
    return commands
