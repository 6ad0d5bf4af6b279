"""Parses the host's current network state from the output of ip, bridge, iptables and nft."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, TypeAlias, cast

from dray.errors import PeerMisbehaved

_Json: TypeAlias = "Mapping[str, object]"
_NFT_CHAIN_PATTERN: Final = re.compile(r"^\tchain (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_NFT_ELEMENTS_PATTERN: Final = re.compile(r"elements = \{(.*?)\}", re.DOTALL)
GUEST_VETH_PREFIX: Final = "vethg"  # of plain containers; Docker's own names go on in hex


@dataclass(frozen=True, slots=True)
class Link:
    """An interface.

    Attributes:
        kind: "bridge", "vxlan", "veth" …; empty for hardware.
        mtu: Largest packet, bytes.
        is_up: Whether it is set up.
        addresses: IPv4 addresses with prefix length.
        mac_address: Hardware address.
        index: The kernel's number of it.
        master: Bridge that it is a port of; empty: none.
        peer: The other end of a pair, or the device below it, if it is in the same namespace.
        link_options: Options of its kind by name, as text.
    """

    name: str
    kind: str = ""
    mtu: int = 1500
    is_up: bool = True
    addresses: tuple[str, ...] = ()
    mac_address: str = ""
    index: int = 0
    master: str = ""
    peer: str = ""
    link_options: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True)
class Route:
    """An IPv4 route of the main table.

    Attributes:
        destination: CIDR; "default" for the default route.
        device: Interface; empty for one without.
        kind: "unicast", "unreachable" …
        gateway: Router; empty: on the link.
        source: Source address for packets of the host itself; empty: none is set.
        metric: Lower ones win.
        mtu: Of this route, bytes; 0: the interface's.
        live_device: The first of its interfaces that has a carrier, also with several next hops.
    """

    destination: str
    device: str = ""
    kind: str = "unicast"
    gateway: str = ""
    source: str = ""
    metric: int = 0
    mtu: int = 0
    live_device: str = field(default="", compare=False)  # a carrier needs no repair


@dataclass(frozen=True, slots=True)
class DockerNetwork:
    """dray's bridge network, as the Docker Engine reports it.

    Attributes:
        subnet: CIDR.
        gateway: The bridge's address.
        bridge: The bridge's interface name.
        mtu: The containers' MTU, in bytes.
        masquerades: Whether Docker masquerades the containers' traffic.
        running_containers: Names of the attached, running containers.
        is_nat_unprotected: Whether Docker admits all external traffic to the containers (gateway
            mode `nat-unprotected`).
        has_stopped_containers: Whether containers, running or not, belong to it; they could not
            start with a recreated network.
    """

    subnet: str
    gateway: str
    bridge: str
    mtu: int
    masquerades: bool
    running_containers: tuple[str, ...] = ()
    is_nat_unprotected: bool = False
    has_stopped_containers: bool = False


@dataclass(frozen=True, slots=True)
class ObservedNetwork:
    """A snapshot of the host's network state: everything that a plan depends on.

    Attributes:
        links: Interfaces by name.
        routes: Routes of the main table.
        sysctls: The sysctls that exist, by name.
        forward_rules: Rules of the iptables chain FORWARD, as `iptables -S` prints them.
        user_rules: Those of DOCKER-USER.
        is_engine_reachable: Whether the Docker Engine responds.
        docker_network: dray's Docker network; None if it is missing or unknown.
        detached_veths: Interfaces of that network's containers that are not attached to its bridge.
        is_nft_table_intact: Whether dray's nftables table is still what was last written.
        tunnel_neighbours: The tunnel's permanent neighbours: MAC addresses by IPv4 address.
        tunnel_fdb: The tunnel's forwarding database (FDB): node addresses by MAC address.
        input_rules: Rules of the iptables chain INPUT, as `-S` prints them.
        raw_prerouting_rules: Rules of PREROUTING in the `raw` table; None if the kernel has no such
            table.
        docker_chains: Chains of Docker's nftables backend, by name.
        supports_nat_unprotected: Whether the engine supports `nat-unprotected` (Docker 28 and
            later).
    """

    links: Mapping[str, Link]
    routes: tuple[Route, ...]
    sysctls: Mapping[str, str]
    forward_rules: tuple[str, ...] = ()
    user_rules: tuple[str, ...] = ()
    is_engine_reachable: bool = True
    docker_network: DockerNetwork | None = None
    detached_veths: tuple[str, ...] = ()
    is_nft_table_intact: bool = True
    tunnel_neighbours: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    tunnel_fdb: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    input_rules: tuple[str, ...] = ()
    raw_prerouting_rules: tuple[str, ...] | None = None
    docker_chains: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    supports_nat_unprotected: bool = False


def parse_links(text: str) -> dict[str, Link]:
    """Return the interfaces that `ip -j -d address show` printed, by name.

    Raises:
        PeerMisbehaved: It printed something else.
    """
    links = (_parse_link(item) for item in _parse_json_list(text, "ip address"))
    return {link.name: link for link in links}


def _parse_link(item: _Json) -> Link:
    info = cast("_Json", item.get("linkinfo") or {})
    details = cast("_Json", info.get("info_data") or {})
    addresses = cast("list[_Json]", item.get("addr_info") or [])
    return Link(
        name=str(item.get("ifname", "")).partition("@")[0],
        kind=str(info.get("info_kind", "")),
        mtu=int(str(item.get("mtu", 0))),
        is_up="UP" in cast("list[str]", item.get("flags") or []),
        addresses=tuple(
            f"{address['local']}/{address['prefixlen']}"
            for address in addresses
            if address.get("family") == "inet"
        ),
        mac_address=str(item.get("address", "")),
        index=int(str(item.get("ifindex", 0))),
        master=str(item.get("master", "")),
        peer=str(item.get("link") or ""),
        # A flag of newer releases is null where it is set, and absent where it is not.
        link_options={
            name: "true" if value is None else str(value).lower() for name, value in details.items()
        },
    )


def parse_routes(text: str) -> tuple[Route, ...]:
    """Return the routes that `ip -j -4 route show` printed.

    Raises:
        PeerMisbehaved: It printed something else.
    """
    return tuple(_parse_route(item) for item in _parse_json_list(text, "ip route"))


def _parse_route(item: _Json) -> Route:
    metrics = cast("list[_Json]", item.get("metrics") or [{}])
    hops = cast("list[_Json]", item.get("nexthops") or [item])
    live = (hop for hop in hops if "linkdown" not in cast("list[str]", hop.get("flags") or []))
    return Route(
        destination=str(item.get("dst", "")),
        device=str(item.get("dev", "")),
        kind=str(item.get("type", "unicast")),
        gateway=str(item.get("gateway", "")),
        source=str(item.get("prefsrc", "")),
        metric=int(str(item.get("metric", 0))),
        mtu=int(str(metrics[0].get("mtu", 0))),
        live_device=str(next(live, {}).get("dev", "")),
    )


def parse_neighbours(text: str) -> dict[str, str]:
    """Return the neighbours that `ip -j -4 neighbour show` printed: hardware addresses by IPv4.

    Raises:
        PeerMisbehaved: It printed something else.
    """
    items = _parse_json_list(text, "ip neighbour")
    return {str(item["dst"]): str(item["lladdr"]) for item in items if "lladdr" in item}


def parse_fdb(text: str) -> dict[str, str]:
    """Parse `bridge -j fdb show` into tunnel endpoint addresses by MAC address.

    Raises:
        PeerMisbehaved: It printed something else.
    """
    items = _parse_json_list(text, "bridge fdb")
    return {str(item["mac"]): str(item["dst"]) for item in items if "dst" in item}


def parse_iptables_rules(text: str) -> dict[str, tuple[str, ...]]:
    """Return the rules that `iptables -S` printed, by chain."""
    by_chain: dict[str, list[str]] = {}
    for line in text.splitlines():
        if line.startswith("-A "):
            by_chain.setdefault(line.split()[1], []).append(line.strip())
    return {chain: tuple(rules) for chain, rules in by_chain.items()}


def _parse_json_list(text: str, command: str) -> list[_Json]:
    try:
        parsed = json.loads(text or "[]")
    except ValueError as error:
        raise PeerMisbehaved(f"{command} printed no JSON: {error}") from error
    if not isinstance(parsed, list):
        raise PeerMisbehaved(f"{command} printed no list")
    return [item for item in parsed if isinstance(item, dict)]


def parse_nft_chains(listing: str, table: str) -> dict[str, str]:
    """Return the rules of every chain of one table, by name; nothing without the table.

    Args:
        listing: What `nft -s -t list ruleset` printed.
        table: Its family and name.
    """
    _, _, rest = f"\n{listing}".partition(f"\ntable {table} {{")
    table_text, _, _ = rest.partition("\n}\n")
    return {match[1]: match[2] for match in _NFT_CHAIN_PATTERN.finditer(f"{table_text}\n")}


def parse_nft_set_elements(listing: str) -> frozenset[str]:
    """Return the elements of a set that `nft list set` printed."""
    match = _NFT_ELEMENTS_PATTERN.search(listing)
    elements = match[1].split(",") if match else ()
    return frozenset(text for element in elements if (text := element.strip()))


def find_unbridged_veths(links: Mapping[str, Link]) -> tuple[Link, ...]:
    """Return the interfaces that may be a container's and are in no bridge.

    Docker names them "veth…". One whose other end is still in this namespace belongs to a container
    that is being started.
    """
    return tuple(
        link
        for link in links.values()
        if link.kind == "veth" and not link.master and not link.peer
        if link.name.startswith("veth")
    )


def find_detached_container_veths(
    links: Mapping[str, Link], ends: Collection[int]
) -> tuple[str, ...]:
    """Return the interfaces of containers that are in no bridge.

    Args:
        ends: The kernel's numbers of the host's ends of the containers' interfaces.
    """
    return tuple(sorted(link.name for link in find_unbridged_veths(links) if link.index in ends))


def find_links_with_address(address: str, links: Mapping[str, Link]) -> Iterator[Link]:
    """Yield the interfaces that have an address."""
    for link in links.values():
        if any(cidr.partition("/")[0] == address for cidr in link.addresses):
            yield link


def read_underlay_mtu(address: str, links: Mapping[str, Link]) -> int:
    """Return the MTU of the interface with the node's address, in bytes; Ethernet's if none."""
    # A mesh address is on the loopback interface; `limit_mtu` keeps its packets small.
    found = (link for link in find_links_with_address(address, links) if link.name != "lo")
    return next((link.mtu for link in found), 1_500)
