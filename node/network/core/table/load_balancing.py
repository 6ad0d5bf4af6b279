"""Builds the nftables entries that load-balance a service over its usable endpoints.

The same rule as for DNS decides which are usable (`node/core/usable_endpoints.py`). A *place* is an
index in the service's backend list. An endpoint keeps its index when others come and go, and the
last one moves into a freed index, so one change touches few elements. In a canary update, endpoints
are repeated according to their revision's traffic share. With session affinity the indexes are
`AFFINITY_BUCKETS` client buckets, assigned by rendezvous hashing: when an endpoint is removed, only
its own clients move.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from dray.cluster.port_ranges import expand_short_ranges
from dray.model import (
    EndpointView,
    MemberState,
    PortProtocol,
    PublishMode,
    ServiceFacts,
)
from dray.node.core.gossiped_ports import unpack_ports
from dray.node.core.member_marks import is_member, restore_address
from dray.node.core.usable_endpoints import (
    EndpointStatus,
    classify_endpoint,
    has_ready_endpoint,
    prefer_own_zone,
    repeat_by_weight,
    select_endpoints,
)
from dray.node.network.core.ipam import derive_proxy_target
from dray.node.network.core.table.admission import (
    BOUND_SUFFIX,
    COPY_HINTS_MAP,
    COPY_PORTS_MAP,
    COPY_RANGES_MAP,
    COPY_TARGETS_MAP,
    COPY_ZONES_MAP,
    HINTS_MAP,
    derive_copy_zone,
    derive_hint,
)
from dray.node.network.core.table.ranges import (
    RANGE_FAMILY,
    RANGE_RULES,
    format_backends,
    format_range_match,
)
from dray.node.network.core.table.ruleset import (
    AFFINITY_BUCKETS,
    SET_MEMBERS_SET,
    SHARED_PLACES_MAX,
    STATIC_ADDRESSES_SET,
    AddressLayout,
    backend_map_name,
    picker_chain_name,
)
from dray.node.network.core.table.state import (
    LIST_SHAPES,
    NftEntries,
    NftEntry,
    NftTableState,
    list_name,
    network_set_name,
)

# SCTP is not balanced.
NFT_PROTOCOL_NAMES: Final = {
    PortProtocol.TCP: "tcp",
    PortProtocol.UDP: "udp",
}


@dataclass(frozen=True, slots=True, order=True)
class NodePort:
    """A published port on the node that forwards to containers.

    Attributes:
        protocol: "tcp" or "udp".
        host_ip: Address of the node; empty: all.
        count: Above 1, it is a long range that begins with this port.
    """

    protocol: str
    host_ip: str
    published_port: int
    target_port: int
    count: int = 1


class Frontend(NamedTuple):
    """An address or a port that is balanced.

    Attributes:
        family: One of `DNAT_MAP_FAMILIES`, or `RANGE_FAMILY`.
        key: In that family's maps.
        target_port: The containers' port; None: the packet's own.
        may_have_list: Whether it gets a list once it has many places.
    """

    family: str
    key: str
    target_port: int | None = None
    may_have_list: bool = False


@dataclass(frozen=True, slots=True)
class ServiceEntries:
    """The entries of one service.

    Attributes:
        backend_order: IPv4 addresses of its usable endpoints by place, for the next call.
        buckets: With session affinity, the address for each bucket of clients.
    """

    backend_order: tuple[str, ...]
    entries: NftEntries
    buckets: tuple[str, ...] = ()


def build_service_entries(
    facts: ServiceFacts,
    views: Sequence[EndpointView],
    ports: Iterable[NodePort],
    layout: AddressLayout,
    places: tuple[str, ...] = (),
) -> ServiceEntries:
    """Return the entries for a service's own addresses and for its ports in ingress mode.

    Without a usable endpoint there are no entries, and connections are refused.

    Args:
        views: All its known endpoints.
        ports: Those of `ingress_mode_ports` that this node has claimed. They lead only to
            containers with an address of the cluster: in the network mode "host" a container
            listens itself.
        places: Addresses by place, as the call before returned them.
    """
    used = prefer_own_zone(select_endpoints(views)).used
    usable = [view.endpoint.address for view in repeat_by_weight(used) if view.endpoint.address]
    shares = {view.endpoint.address: view.endpoint.share for view in used}
    if all(share is None for share in shares.values()):
        usable = list(dict.fromkeys(usable))  # on the stack of one host they have one address
    arrangement = arrange_backends(places, usable[: layout.backends_max])
    targets = _assign_affinity_buckets(arrangement, shares) if facts.affinity else arrangement
    port_targets = tuple(filter(layout.is_cluster_address, arrangement))
    if port_targets == arrangement:
        port_targets = targets
    elif facts.affinity:
        port_targets = _assign_affinity_buckets(port_targets, shares)
    entries: dict[NftEntry, str] = {}
    for frontend in list_frontends(facts, ports, has_lists=layout.has_lists):
        addresses = targets if frontend.target_port is None else port_targets
        entries |= build_dnat_entries(frontend, addresses, is_sticky=facts.affinity)
    return ServiceEntries(arrangement, entries, targets if facts.affinity else ())


def list_frontends(
    facts: ServiceFacts, ports: Iterable[NodePort], *, has_lists: bool = False
) -> list[Frontend]:
    """Return a service's own addresses and its ports."""
    addresses = [facts.vip] if facts.vip and ":" not in facts.vip else []
    addresses += [address for _, address in facts.static]
    frontends = [*(Frontend("vip", address) for address in addresses), *map(_to_frontend, ports)]
    return [frontend._replace(may_have_list=has_lists) for frontend in frontends]


def service_match_entries(facts: ServiceFacts, ports: Iterable[NodePort]) -> frozenset[NftEntry]:
    """Return the entries that packets for a service match: its addresses and its ports."""
    return frozenset(
        NftEntry(f"{family}s", key) for family, key, *_ in list_frontends(facts, ports)
    )


def build_host_port_entries(held: Iterable[tuple[NodePort, str]]) -> NftEntries:
    """Return the entries for ports in host mode, which lead to this node's tasks.

    Args:
        held: Ports, each with the address of a task of this node that takes connections on it.
    """
    addresses: dict[NodePort, list[str]] = {}
    for port, address in held:
        addresses.setdefault(port, []).append(address)
    entries: dict[NftEntry, str] = {}
    for port, task_addresses in addresses.items():
        entries |= build_dnat_entries(_to_frontend(port), sorted(task_addresses), is_sticky=False)
    return entries


def bind_to_default(port: NodePort, default_address: str) -> NodePort:
    """Return a port on the engine's default address, unless it names one itself."""
    return port if port.host_ip or not default_address else replace(port, host_ip=default_address)


def _assign_hints(ports: Iterable[NodePort]) -> dict[tuple[str, int], int]:
    """Return the hints of the ports that share their target, by protocol and published port."""
    by_target: dict[tuple[str, int], set[int]] = {}
    for port in ports:
        if port.count == 1 and not port.host_ip.startswith("127."):
            by_target.setdefault((port.protocol, port.target_port), set()).add(port.published_port)
    return {
        (protocol, number): derive_hint(rank)
        for (protocol, _), numbers in by_target.items()
        if len(numbers) > 1
        for rank, number in enumerate(sorted(numbers))
    }


def build_hint_entries(ports: Iterable[NodePort]) -> NftEntries:
    """Return the entries that tell other nodes which of a service's ports a client has used."""
    return {
        NftEntry(HINTS_MAP, f"{protocol} . {number}"): str(hint)
        for (protocol, number), hint in _assign_hints(ports).items()
    }


def build_admission_entries(
    addresses: Iterable[str], ports: Sequence[NodePort], *, is_bound: bool
) -> NftEntries:
    """Return the entries with which the firewall judges connections from other nodes.

    Args:
        addresses: A service's containers on this node.
        ports: Its ports in ingress mode.
        is_bound: Those without an address are published only on the engine's default one.
    """
    hints = _assign_hints(ports)
    ports = [port for port in ports if not port.host_ip.startswith("127.")]
    has_bound_port = is_bound and any(not port.host_ip for port in ports)
    entries: dict[NftEntry, str] = {}
    for address in addresses if ports else ():
        zone = entries[NftEntry(COPY_ZONES_MAP, address)] = str(derive_copy_zone(address))
        for port in ports:
            if port.count > 1:  # its entry matches all ports of the container
                name = COPY_RANGES_MAP + (BOUND_SUFFIX if has_bound_port else "")
                entries[NftEntry(name, zone)] = address
                continue
            published = str(port.published_port)
            target = f"{address} . {port.protocol} . {port.target_port}"
            if hint := hints.get((port.protocol, port.published_port)):
                entries[NftEntry(COPY_HINTS_MAP, f"{target} . {hint}")] = published
            # Port 0 admits nothing. Without an entry, a missing hint would pass for a range's port.
            entries[NftEntry(COPY_PORTS_MAP, target)] = "0" if hint else published
            name = COPY_TARGETS_MAP + (BOUND_SUFFIX if is_bound and not port.host_ip else "")
            key = f"{zone} . {port.protocol} . {published}"
            entries[NftEntry(name, key)] = f"{address} . {port.target_port}"
    return entries


def build_network_membership_entries(
    facts: ServiceFacts | None,
    views: Sequence[EndpointView],
    networks: Collection[str],
    layout: AddressLayout,
) -> NftEntries:
    """Return the entries that record a service's addresses as members of its networks.

    An address that the file gives the service has them even without endpoints and members of its
    network, so that its packets never go to the host's router.

    Args:
        facts: The service as a whole; None: no node runs it.
        views: All its known endpoints, whatever their health.
        networks: Full names of the Compose networks that containers of this node are on.
        layout: The cluster's range: other addresses are nodes', which need no entry.
    """
    entries: dict[NftEntry, str] = {}
    vip = facts.vip if facts is not None else ""
    for network, address in facts.static if facts is not None else ():
        entries[NftEntry(STATIC_ADDRESSES_SET, address)] = ""
        if network in networks:
            entries[NftEntry(network_set_name(network), address)] = ""
    for view in views:
        endpoint = restore_address(view.endpoint)  # so that peers accept a member's first packet
        if not endpoint.address or view.member_state is MemberState.LEFT:
            continue
        is_inside = layout.is_cluster_address(endpoint.address)
        if is_inside and not _is_lost(view, views):
            entries[NftEntry("known", endpoint.address)] = ""
        if is_member(endpoint) and layout.is_local_address(endpoint.address):
            entries[NftEntry(SET_MEMBERS_SET, endpoint.address)] = ""
        for network in endpoint.networks:
            if network in networks:
                if is_inside:
                    entries[NftEntry(network_set_name(network), endpoint.address)] = ""
                if vip and ":" not in vip:
                    entries[NftEntry(network_set_name(network), vip)] = ""
    return entries


def _is_lost(view: EndpointView, views: Iterable[EndpointView]) -> bool:
    """Return whether an endpoint's node is silent, and another task of its slot is ready."""
    return classify_endpoint(view)[0] is EndpointStatus.ON_DEAD_NODE and has_ready_endpoint(
        other for other in views if other.endpoint.slot == view.endpoint.slot
    )


def list_silent_addresses(views: Sequence[EndpointView], layout: AddressLayout) -> frozenset[str]:
    """Return the addresses of the containers on silent nodes whose task is not replaced."""
    return frozenset(
        view.endpoint.address
        for view in views
        if classify_endpoint(view)[0] is EndpointStatus.ON_DEAD_NODE and not _is_lost(view, views)
        if view.endpoint.address and layout.is_cluster_address(view.endpoint.address)
    )


def addresses_to_keep_in_conntrack(
    views: Iterable[EndpointView], layout: AddressLayout, *, has_other_ready: bool = False
) -> frozenset[str]:
    """Return the addresses of containers whose connections are kept, draining endpoints included.

    They are kept when only the daemon of a node is down. Those to a silent node are kept until
    another endpoint is ready: before that a client gains nothing by reconnecting, and the link may
    return. Containers in the network mode "host" are left out, as the host's other connections
    have the same address.

    Args:
        has_other_ready: The service has a ready endpoint, which need not be in `views`.
    """
    views = tuple(views)
    has_ready = has_other_ready or has_ready_endpoint(views)
    closed_from_status = EndpointStatus.ON_DEAD_NODE if has_ready else EndpointStatus.EXCLUDED
    return frozenset(
        view.endpoint.address
        for view in views
        if view.endpoint.address and classify_endpoint(view)[0] < closed_from_status
        if layout.is_cluster_address(view.endpoint.address)
    )


def arrange_backends(places: Sequence[str], usable: Sequence[str]) -> tuple[str, ...]:
    """Return the backend list for the usable addresses, moving as few as possible."""
    remaining = Counter(usable)
    holes = []
    for place, known in enumerate(places):
        if remaining[known]:
            remaining[known] -= 1
        else:
            holes.append(place)
    result = list(places)
    fill_places(result, holes, list(remaining.elements()))
    return tuple(result)


def fill_places(places: list[str], holes: Iterable[int], new: Sequence[str]) -> list[int]:
    """Fill freed places with new addresses, then from the end; return the places that were set."""
    free = sorted(holes)
    filled = [*free, *range(len(places), len(places) + len(new) - len(free))]
    for place, address in zip(filled, new, strict=False):
        places[place : place + 1] = [address]
    for hole in reversed(free[len(new) :]):
        places[hole] = places[-1]
        places.pop()
    return [place for place in filled if place < len(places)]


def reassign_affinity_buckets(
    buckets: Sequence[str], addresses: Set[str], added: Sequence[str]
) -> tuple[str, ...]:
    """Return the buckets after a change, outside a canary update; `addresses` include `added`."""
    return tuple(
        _pick_for_bucket((holder, *added) if holder in addresses else addresses, bucket)
        for bucket, holder in enumerate(buckets)
    )


def _assign_affinity_buckets(
    addresses: Sequence[str], shares: Mapping[str, int | None]
) -> tuple[str, ...]:
    """Assign an endpoint to each client bucket, for session affinity.

    A canary's traffic share becomes a share of the buckets, at least one. A larger share keeps the
    same buckets and adds more.
    """
    if not addresses:
        return ()
    unique = tuple(dict.fromkeys(addresses))
    new = tuple(address for address in unique if shares.get(address) is not None)
    old = tuple(address for address in unique if shares.get(address) is None)
    percent = min((shares[address] or 0 for address in new), default=0)
    count = 0 if not new else max(1, round(AFFINITY_BUCKETS * percent / 100))
    first = sorted(range(AFFINITY_BUCKETS), key=lambda bucket: _rendezvous_score("", bucket))[
        :count
    ]
    return tuple(
        _pick_for_bucket((new if bucket in first else old) or unique, bucket)
        for bucket in range(AFFINITY_BUCKETS)
    )


def _pick_for_bucket(addresses: Iterable[str], bucket: int) -> str:
    return max(addresses, key=lambda address: _rendezvous_score(address, bucket))


def _rendezvous_score(address: str, bucket: int) -> bytes:
    return hashlib.blake2b(f"{bucket} {address}".encode(), digest_size=8).digest()


def ingress_mode_ports(facts: ServiceFacts, *, has_ipv6: bool = False) -> tuple[NodePort, ...]:
    """Return the ports of a service in ingress mode, which every node publishes."""
    return tuple(
        NodePort(protocol, port.host_ip, port.published, port.target, port.count)
        for port in expand_short_ranges(unpack_ports(facts.published))
        if port.mode is PublishMode.INGRESS and port.published
        if has_ipv6 or ":" not in port.host_ip
        if (protocol := NFT_PROTOCOL_NAMES.get(port.protocol)) is not None
    )


def list_port_backends(table: NftTableState, port: NodePort) -> list[tuple[str, int]]:
    """Return a port's addresses and target ports by place, for connections that bypass the table.

    There are none if it has a list, or if the table must see the connections to wake or hold them.
    """
    family, key = _to_frontend(port)[:2]
    backends: list[tuple[str, int]] = []
    while value := table.get_value(NftEntry(backend_map_name(family, len(backends)), key)):
        address, _, target_port = value.partition(" . ")
        if any(
            table.get_value(NftEntry(name, address)) is not None for name in ("watched", "held")
        ):
            return []
        backends.append((address, int(target_port)))
    return backends


def _to_frontend(port: NodePort) -> Frontend:
    host_ip = derive_proxy_target(port.host_ip) if ":" in port.host_ip else port.host_ip
    key = f"{port.protocol} . {port.published_port}"
    host_ip = "" if host_ip == "0.0.0.0" else host_ip  # noqa: S104 - compared, not bound
    if port.count > 1:
        last = port.published_port + port.count - 1
        match = format_range_match(port.protocol, host_ip, port.published_port, last)
        return Frontend(RANGE_FAMILY, match, port.target_port)
    if host_ip:
        return Frontend("at", f"{host_ip} . {key}", port.target_port)
    return Frontend("pub", key, port.target_port)


def build_dnat_entries(
    frontend: Frontend, addresses: Sequence[str], *, is_sticky: bool
) -> dict[NftEntry, str]:
    """Return the entries that balance a frontend over addresses."""
    if not addresses:
        return {}
    if frontend.family == RANGE_FAMILY:
        return {
            NftEntry(RANGE_RULES, frontend.key): format_backends(addresses, is_sticky=is_sticky)
        }
    entries = build_picker_entries(frontend, len(addresses), is_sticky=is_sticky)
    entries.update(
        build_place_entry(frontend, len(addresses), place, address, is_sticky=is_sticky)
        for place, address in enumerate(addresses)
    )
    return entries


def build_picker_entries(frontend: Frontend, count: int, *, is_sticky: bool) -> dict[NftEntry, str]:
    """Return the entries that pick one of `count` places."""
    family, key, port, _ = frontend
    match = NftEntry(f"{family}s", key)
    if not _has_list(frontend, count, is_sticky=is_sticky):
        return {match: f"goto {picker_chain_name(family, count, is_sticky=is_sticky)}"}
    name, shape = list_name(family, key), str(count) if port is None else f"{count}:{port}"
    return {match: f"goto {name}", NftEntry(LIST_SHAPES, name): shape}


def build_place_entry(
    frontend: Frontend, count: int, place: int, address: str, *, is_sticky: bool
) -> tuple[NftEntry, str]:
    """Return the entry and its value for one of `count` places."""
    family, key, port, _ = frontend
    if _has_list(frontend, count, is_sticky=is_sticky):
        return NftEntry(list_name(family, key), str(place)), address
    target = address if port is None else f"{address} . {port}"
    return NftEntry(backend_map_name(family, place), key), target


def _has_list(frontend: Frontend, count: int, *, is_sticky: bool) -> bool:
    return frontend.may_have_list and count > SHARED_PLACES_MAX and not is_sticky
