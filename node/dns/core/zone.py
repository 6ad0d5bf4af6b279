"""Looks up names in the cluster's DNS zone, as seen by a given client.

`Zone` follows the changes of the node's `FactView`s. Names and their visibility:

- A service is visible to clients that share a Compose network with it. One without a network (no
  endpoints, or host networking) is visible to its project. Its name resolves to its VIP if it has
  one, and otherwise to its endpoints.
- `tasks.` before a service name resolves to all served endpoints. A slot number resolves to that
  replica even before it is ready, because members of a clustered service discover each other
  first; but not on a dead node while other replicas are served.
- The names of a set's member always resolve to its own address, also without a container and on a
  dead node. If it is its service's only replica, so do the service's name and aliases.
- In a canary update, each revision's addresses come first in proportion to its traffic share. For
  the host itself, whose proxies pick an address at random, addresses are repeated instead.
- An alias (`aliases`, `container_name`) is another name of a service in its project, for clients
  on the alias's network. A link is another name of a service for one client.
- A short name is looked up in the client's project and then in the zone. A name that the project
  lacks is looked up among services and aliases of other projects on the client's networks.
- If that finds nothing, the Swarm-style name, `shop_web`, also works as a short name.
- Last come the other names that Docker resolves: a container's host name, `shop-web-1`, and any
  name followed by a network's. If a tenant's contain `.` or `_`, they could shadow a public name or
  another project's, so only its own project sees them.
- A container's own service name and aliases resolve to its address, followed by the other replicas:
  it cannot bind to the VIP.
- `node/core/usable_endpoints.py` decides which endpoints are served.

A result lists the *keys* that it was looked up by, and an update returns the keys that changed. The
cache uses them for invalidation, including for names that did not exist.
"""

from __future__ import annotations

import dataclasses
import functools
import ipaddress
import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.model import EndpointView, FactView, Member, MemberState, ServiceKey
from dray.names import NodeId, dns_label
from dray.node.core.endpoint_changes import EndpointKey
from dray.node.core.member_marks import is_member, owns_service_name
from dray.node.core.usable_endpoints import (
    OTHER_NETWORK_REASON,
    STARTING_REASON,
    EndpointSelection,
    EndpointStatus,
    classify_endpoint,
    prefer_own_zone,
    repeat_by_weight,
    select_endpoints,
)
from dray.node.dns.core.feed import DeltaEncoder, ServiceUpdate
from dray.node.dns.core.hostnames import NO_SERVICE_NAME, read_hostname
from dray.node.dns.core.index import (
    ServiceEntry,
    ServiceIndex,
    address_key,
    alias_key,
    name_key,
    service_key,
    tag_hostname,
    tag_stem,
)
from dray.node.dns.core.names import (
    NODE_LABEL,
    TASKS_LABEL,
    ZONE_LABELS,
    Labels,
    node_fqdn,
    parse_reverse_name,
    service_fqdn,
    service_short_names,
    slot_fqdn,
    split_network_name,
    split_project_name,
    split_slot_suffix,
    split_swarm_service_name,
    strip_zone_suffix,
)

CLIENT_IDENTITIES_MAX: Final = 1_024  # interned client identities; more than a node has services


@dataclass(frozen=True, slots=True)
class ZoneConfig:
    """The node and the cluster that the zone is for.

    Attributes:
        ranges: The cluster's ranges, of nodes' subnets and of services, CIDR: reverse names of
            addresses in them are the zone's own and never asked elsewhere.
    """

    node_id: NodeId
    ranges: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Replica:
    """The container that sends a query."""

    slot: int
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DnsClient:
    """A DNS client's identity. The containers of one service differ only in `replica`.

    Attributes:
        project: The project that short names resolve in; empty: no short names.
        networks: Full names of its Compose networks; None: it sees all of them.
        links: Sorted (alias, service) pairs.
        has_servers: It has its own name servers, which resolve names outside the cluster.
        has_ipv6: It has an IPv6 address in the cluster; only then does it get AAAA records.
        is_internal: All its networks are internal, so its queries must not leave the cluster.
        own_names: The names and aliases of its service, in lower case.
        sees_starting_peers: It has no health check, and finds replicas of its service that do not
            listen yet: they may need each other first.
        resolver_netns: A plain container's network namespace, where Docker resolves other names.
    """

    project: str = ""
    networks: frozenset[str] | None = None
    links: tuple[tuple[str, ServiceKey], ...] = ()
    has_servers: bool = False
    has_ipv6: bool = False
    is_internal: bool = False
    service: str = ""
    own_names: frozenset[str] = frozenset()
    replica: Replica | None = None
    sees_starting_peers: bool = False
    resolver_netns: str = ""


HOST_CLIENT: Final = DnsClient()
"""The host, and containers with host networking: full names only, all networks."""


@dataclass(frozen=True, slots=True)
class SrvRecord:
    """One service record: a port, and the name and addresses of the slot that listens on it."""

    port: int
    target: Labels
    address: str = ""
    address6: str = ""


@dataclass(frozen=True, slots=True)
class ServiceMatch:
    """A service that a lookup matched, and the selection among its endpoints.

    Attributes:
        vip: Its own address, when that is the answer; empty: the endpoints are.
        served: `selection`, or how to compute it: a VIP is answered without visiting the endpoints.
    """

    service: ServiceKey
    vip: str
    served: EndpointSelection | Callable[[], EndpointSelection]

    @property
    def selection(self) -> EndpointSelection:
        """Which endpoints are served under that name, and why; read it before the next update."""
        return self.served() if callable(self.served) else self.served


@dataclass(frozen=True, slots=True)
class LookupResult:
    """The result of a lookup.

    Attributes:
        zone_keys: The zone keys that it was looked up by.
        is_authoritative: The zone is authoritative for the name, even if it does not exist.
        exists: The name exists for this client.
        name: The fully qualified name that matched.
        addresses: IPv4 and IPv6 addresses; unique, unless the client is the host.
        weighted_addresses: Addresses, repeated by how often each should come first; empty: equal
            weights.
        is_node_name: The name is a node's. No key invalidates it, so cache it for at most a second.
        is_per_replica: It holds only for the container that asked, and its order matters.
    """

    zone_keys: frozenset[str] = frozenset()
    is_authoritative: bool = True
    exists: bool = True
    name: Labels = ()
    addresses: tuple[str, ...] = ()
    srv_records: tuple[SrvRecord, ...] = ()
    ptr_targets: tuple[Labels, ...] = ()
    matched_services: tuple[ServiceMatch, ...] = ()
    is_node_name: bool = False
    weighted_addresses: tuple[str, ...] = ()
    is_per_replica: bool = False

    @property
    def uses_unready_endpoints(self) -> bool:
        """Whether unready endpoints are served because there are no better ones."""
        return any(
            not match.vip and match.selection.is_last_resort for match in self.matched_services
        )


@dataclass(frozen=True, slots=True)
class ZoneChange:
    """The changes that a newer view brought.

    Attributes:
        zone_keys: Keys whose answers may have changed.
        are_clients_changed: `Zone.local_clients` is different.
    """

    zone_keys: frozenset[str]
    are_clients_changed: bool


@dataclass(frozen=True, slots=True)
class _NodeIndex:
    """Members by name and by address."""

    by_name: Mapping[str, Member]
    by_address: Mapping[str, Member]


_ServiceLookupFn: TypeAlias = Callable[[str, str, DnsClient, set[str]], list[ServiceEntry]]
"""Returns the services with a name in a project that a client sees, and adds the keys."""


class Zone:
    """The zone as of the newest view that it was given."""

    def __init__(self, config: ZoneConfig) -> None:
        self._node_id = config.node_id
        self._cluster_cidrs = [ipaddress.ip_network(text) for text in config.ranges if text]
        self._index = ServiceIndex()
        self._members: dict[NodeId, Member] = {}
        self._node_index: _NodeIndex | None = None
        self._local_clients: dict[ServiceKey, dict[EndpointKey, dict[str, DnsClient]]] = {}
        self._encoder, self._sequence = DeltaEncoder(), -1  # for `update`

    def update(self, view: FactView) -> ZoneChange:
        """Apply all changes of a newer view, in a zone that gets no updates from elsewhere."""
        self.set_members(view.members())
        changes = [
            self.apply_update(self._encoder.encode_update(view, service))
            for service in self._encoder.list_changed_services(view, self._sequence)
        ]
        self._sequence = view.sequence
        return ZoneChange(
            frozenset(key for change in changes for key in change.zone_keys),
            any(change.are_clients_changed for change in changes),
        )

    def apply_update(self, update: ServiceUpdate) -> ZoneChange:
        """Apply the change of one service."""
        keys = self._index.apply_update(update)
        return ZoneChange(frozenset(keys), bool(keys) and self._update_local_clients(update))

    def set_members(self, members: Iterable[Member]) -> None:
        """Replace all members."""
        self._members = {member.node_id: member for member in members}
        self._node_index = None

    def get_member(self, node_id: NodeId) -> Member | None:
        """Return one member, or None."""
        return self._members.get(node_id)

    def local_clients(self) -> dict[str, DnsClient]:
        """Return the client identity for each address of this node's published endpoints."""
        return {
            address: asker
            for _, clients in sorted(self._local_clients.items())
            for key in sorted(clients)
            for address, asker in clients[key].items()
        }

    def has_project(self, project: str) -> bool:
        """Return whether any service of a project is published."""
        return any(key.project == project for key in self._index.services)

    def get_service(self, service: ServiceKey) -> ServiceEntry | None:
        """Return a service, or None if it is not known."""
        return self._index.services.get(service)

    def list_running_services(self) -> list[ServiceKey]:
        """Return the services that have an endpoint with an address."""
        return [
            key
            for key, entry in self._index.services.items()
            if any(view.endpoint.address for view in entry.endpoints)
        ]

    def look_up(self, labels: Labels, asker: DnsClient) -> LookupResult:
        """Look up a name for a client.

        Args:
            labels: The name, absolute; a short name is one that is outside of the zone and that the
                asker's project, or the zone, has.
        """
        found = self._find_name(labels, asker, self._lookup_services)
        if not found.exists and asker.project and any("_" in label for label in labels):
            found = _fall_back(found, self._find_name(labels, asker, self._lookup_swarm_name))
        text, project = split_project_name(labels, asker.project)
        if not text:
            return found
        short, network = split_network_name(
            text, asker.networks if project == asker.project else None
        )
        if not found.exists:
            found = _fall_back(found, self._find_containers(text, project, asker))
        if not found.exists and network:
            found = _fall_back(found, self._find_on_network(short, network, asker))
        return _put_client_first(found, text, short, asker) if project == asker.project else found

    def _find_name(
        self, labels: Labels, asker: DnsClient, lookup: _ServiceLookupFn
    ) -> LookupResult:
        relative_labels = strip_zone_suffix(labels)
        if relative_labels is not None:
            return self._find_in_zone(relative_labels, labels, asker, lookup)
        address = parse_reverse_name(labels)
        if address is not None:
            return self._find_reverse(address, labels, asker)
        keys: frozenset[str] = frozenset()
        if asker.project and labels:
            for short in ((*labels, asker.project), labels):
                if len(short) > 1:
                    found = self._find_in_zone(short, labels, asker, lookup)
                    if found.exists:
                        return found
                    keys |= found.zone_keys
        return LookupResult(keys, is_authoritative=False, exists=False, name=labels)

    # ---- following the view

    def _update_local_clients(self, update: ServiceUpdate) -> bool:
        """Follow this node's endpoints of a service; return whether its clients changed."""
        clients = self._local_clients.pop(update.service, {})
        is_changed = False
        for key, view in update.changes.items():
            if key[1] != self._node_id:
                continue
            before = clients.pop(key, None)
            # With host networking an endpoint shares the host's address with other clients.
            if view is not None and view.endpoint.networks:
                endpoint, project = view.endpoint, update.service.project
                asker = _intern_client(project, endpoint.networks, bool(endpoint.address6))
                addresses = filter(None, (endpoint.address, endpoint.address6))
                clients[key] = dict.fromkeys(addresses, asker)
            is_changed |= before != clients.get(key)
        if clients:
            self._local_clients[update.service] = clients
        return is_changed

    def _get_node_index(self) -> _NodeIndex:
        if self._node_index is None:
            by_name: dict[str, Member] = {}
            by_address: dict[str, Member] = {}
            for member in sorted(self._members.values(), key=_member_precedence):
                is_nameable = bool(member.name) and dns_label(member.name) == member.name
                if is_nameable and member.state is not MemberState.LEFT:
                    by_name[member.name] = by_address[member.address] = member
            self._node_index = _NodeIndex(by_name, by_address)
        return self._node_index

    # ---- lookups

    def _find_in_zone(
        self, relative_labels: Labels, labels: Labels, asker: DnsClient, lookup: _ServiceLookupFn
    ) -> LookupResult:
        """Look up a name in the zone; `relative_labels` lacks the zone suffix."""
        if any("." in label for label in relative_labels):
            return LookupResult(exists=False, name=labels)
        if not relative_labels or relative_labels in ((NODE_LABEL,), (asker.project,)):
            return LookupResult(name=(*relative_labels, *ZONE_LABELS))
        if len(relative_labels) == 1:
            return LookupResult(exists=False, name=labels)
        name = (*relative_labels, *ZONE_LABELS)
        if relative_labels[1:] == (NODE_LABEL,):
            member = self._get_node_index().by_name.get(relative_labels[0])
            if member is not None:
                return LookupResult(name=name, addresses=(member.address,), is_node_name=True)
        found = self._find_in_project(relative_labels[:-1], relative_labels[-1], asker, lookup)
        return dataclasses.replace(found, name=name, is_node_name=relative_labels[-1] == NODE_LABEL)

    def _find_in_project(
        self, parts: Labels, project: str, asker: DnsClient, lookup: _ServiceLookupFn
    ) -> LookupResult:
        """Look up a name in a project; an exact service name wins over any prefix."""
        keys: set[str] = set()
        text = ".".join(parts)
        entries = lookup(text, project, asker, keys)
        if entries:
            return _build_service_result(entries, text, asker, keys)
        text = ".".join(parts[1:])
        if text and (parts[0] == TASKS_LABEL or parts[0].isdecimal()):
            entries = lookup(text, project, asker, keys)
            if entries and parts[0] == TASKS_LABEL:
                return _build_tasks_result(entries, text, asker, keys)
            if entries:
                return _build_slot_result(entries, text, int(parts[0]), asker, keys)
        text = ".".join(parts[2:])
        if text and parts[0].startswith("_") and parts[1].startswith("_"):
            entries = lookup(text, project, asker, keys)
            return _build_srv_result(entries, text, (parts[0][1:], parts[1][1:]), asker, keys)
        return LookupResult(frozenset(keys), exists=False)

    def _lookup_services(
        self, text: str, project: str, asker: DnsClient, keys: set[str]
    ) -> list[ServiceEntry]:
        """Return the services with this name in a project that the client sees; add the keys."""
        keys.add(name_key(text, project))
        if project != asker.project:
            return [
                e
                for e in self._index.find_by_name(project, text)
                if _is_name_visible(e, text, asker)
            ]
        for alias, service in asker.links:
            if text in service_short_names(alias):
                keys.add(name_key(service.service.lower(), service.project))
                linked = self._index.services.get(service)
                if linked is not None and _is_service_visible(linked, asker):
                    return [linked]
        entries = [
            entry
            for entry in self._index.find_by_name(project, text)
            if _is_name_visible(entry, text, asker) and not _is_name_withheld(entry, text, asker)
        ]
        if entries:
            return entries
        keys.add(alias_key(text))
        others = self._index.find_on_networks(asker.networks or (), text)
        return [] if others and self._has_container_named(text, asker, keys) else others

    def _has_container_named(self, text: str, asker: DnsClient, keys: set[str]) -> bool:
        """Return whether the client's project has this `hostname:` or Compose container name."""
        names = [tag_hostname(text)]
        stem, slot = split_slot_suffix(text)
        if slot and stem.startswith(f"{asker.project}-"):
            names.append(tag_stem(stem))
        keys.update(name_key(name, asker.project) for name in names)
        return any(
            _is_service_visible(entry, asker)
            for name in names
            for entry in self._index.find_by_name(asker.project, name)
        )

    def _find_containers(
        self, text: str, project: str, asker: DnsClient, *, is_qualified: bool = False
    ) -> LookupResult:
        """Look up a host name, `web-1` or `shop-web-1`: in a project, then on shared networks."""
        stem, slot = split_slot_suffix(text)
        names = [(tag_hostname(text), 0), *([(tag_stem(stem), slot)] if slot else [])]
        may_shadow = is_qualified or "." in text or "_" in text
        keys: set[str] = set()
        for is_shared, (name, number) in itertools.product((False, True), names):
            if not is_shared:
                keys.add(name_key(name, project))
                entries = self._index.find_by_name(project, name)
            elif project == asker.project:
                keys.add(alias_key(name))
                entries = self._index.find_on_networks(asker.networks or (), name)
            else:
                break
            keys.update(service_key(entry.key) for entry in entries)
            matches = [
                match
                for entry in (_drop_other_tenants(entries, asker) if may_shadow else entries)
                if _is_service_visible(entry, asker)
                and (
                    match := _match_containers(
                        entry, entry.endpoints + entry.placeholders, number or text, asker
                    )
                )
            ]
            if matches:
                return _build_containers_result(matches, asker, keys)
        return LookupResult(frozenset(keys), exists=False)

    def _find_on_network(self, text: str, network: str, asker: DnsClient) -> LookupResult:
        """Look up `NAME.network`, as for a client that is only on that network."""

        def lookup(
            name: str, project: str, client: DnsClient, keys: set[str]
        ) -> list[ServiceEntry]:
            entries = self._lookup_services(name, project, client, keys)
            entries = entries or self._lookup_swarm_name(name, project, client, keys)
            return _drop_other_tenants(entries, client)

        client = dataclasses.replace(asker, networks=frozenset((network,)), links=())
        found = self._find_in_project(tuple(text.split(".")), asker.project, client, lookup)
        if found.exists:
            return found
        return _fall_back(
            found, self._find_containers(text, asker.project, client, is_qualified=True)
        )

    def _lookup_swarm_name(
        self, text: str, project: str, asker: DnsClient, keys: set[str]
    ) -> list[ServiceEntry]:
        """Return the service with this Swarm-style name; add the keys.

        If the name is ambiguous, the client's project wins, then the shortest project name.
        """
        entries: list[ServiceEntry] = []
        for owner, service in split_swarm_service_name(text) if project == asker.project else ():
            keys.add(name_key(service, owner))
            entries += [
                entry
                for entry in self._index.find_by_name(owner, service)
                if service in entry.short_names and _is_service_visible(entry, asker)
            ]
        return sorted(entries, key=lambda entry: entry.key.project != asker.project)[:1]

    def _find_reverse(self, address: str, labels: Labels, asker: DnsClient) -> LookupResult:
        """Return the names that an address has."""
        keys = frozenset((address_key(address),))
        names: list[Labels] = []
        for entry in self._index.find_by_address(address):
            project, service = entry.key.project, entry.key.service
            is_own = entry.vip == address or _has_static_address(entry, address, asker)
            if is_own and _is_service_visible(entry, asker):
                names.append(service_fqdn(project, service))
            selection = (
                _select_endpoints(entry, entry.endpoints + entry.placeholders, asker)
                if _is_service_visible(entry, asker)
                else None
            )
            for judged in selection.decisions if selection is not None else ():
                endpoint = judged.view.endpoint
                has_address = address in (endpoint.address, endpoint.address6)
                if has_address and judged.reason != OTHER_NETWORK_REASON:
                    names.append(slot_fqdn(project, service, endpoint.slot.slot))
        if names:
            return LookupResult(keys, name=labels, ptr_targets=tuple(dict.fromkeys(names)))
        parsed = ipaddress.ip_address(address)
        if any(parsed in network for network in self._cluster_cidrs):
            return LookupResult(keys, exists=False, name=labels)
        member = self._get_node_index().by_address.get(address)
        if member is not None:
            return LookupResult(
                keys, name=labels, ptr_targets=(node_fqdn(member.name),), is_node_name=True
            )
        return LookupResult(keys, is_authoritative=False, exists=False, name=labels)


def _fall_back(missing: LookupResult, fallback: LookupResult) -> LookupResult:
    """Return the second of two lookups if it found the name, with the keys of both."""
    result = fallback if fallback.exists else missing
    return dataclasses.replace(result, zone_keys=missing.zone_keys | fallback.zone_keys)


def _drop_other_tenants(entries: list[ServiceEntry], asker: DnsClient) -> list[ServiceEntry]:
    return [
        entry for entry in entries if not entry.is_confined or entry.key.project == asker.project
    ]


def _put_client_first(found: LookupResult, text: str, short: str, asker: DnsClient) -> LookupResult:
    """Resolve a container's own names to itself, even before its endpoint is published.

    Args:
        short: `text` without a network's name at its end.
    """
    replica = asker.replica
    if replica is None:
        return found
    own = ServiceKey(asker.project, asker.service)
    if text not in asker.own_names:
        stem, slot = split_slot_suffix(short)
        is_container_name = stem == f"{own.project}-{own.service.lower()}"
        if not is_container_name and short not in asker.own_names:
            return found
        is_taken = found.exists and all(match.service != own for match in found.matched_services)
        if is_taken or (is_container_name and slot != replica.slot):
            # Not forwarded: the replicas would share the cached miss, also the one of that name.
            return dataclasses.replace(found, is_authoritative=True, is_per_replica=True)
    addresses = list(replica.addresses)
    for match in found.matched_services:
        if match.service == own:  # without the container that this one replaces
            views = (*match.selection.used, *_list_starting_peers(match, asker))
            peers = (view for view in views if view.endpoint.slot.slot != replica.slot)
            addresses += _endpoint_addresses(peers, asker)
        elif match.vip:
            addresses.append(match.vip)
        else:
            addresses += _endpoint_addresses(match.selection.used, asker)
    return LookupResult(found.zone_keys, addresses=tuple(addresses), is_per_replica=True)


def _list_starting_peers(match: ServiceMatch, asker: DnsClient) -> list[EndpointView]:
    """Return the replicas of a client's own service that it finds before they get traffic."""
    if not asker.sees_starting_peers or match.service != ServiceKey(asker.project, asker.service):
        return []
    decisions = match.selection.decisions
    return [item.view for item in decisions if not item.is_used and item.reason == STARTING_REASON]


def _member_precedence(member: Member) -> tuple[bool, int]:
    """Rank members that share a name or address: the greater wins."""
    return (member.state is not MemberState.DEAD, member.life)


@functools.lru_cache(CLIENT_IDENTITIES_MAX)
def _intern_client(project: str, networks: tuple[str, ...], has_ipv6: bool) -> DnsClient:
    """Return the interned identity of a container on these networks."""
    return DnsClient(project, frozenset(networks), has_ipv6=has_ipv6)


def _has_static_address(entry: ServiceEntry, address: str, asker: DnsClient) -> bool:
    """Return whether `address` is a service's static address on one of the client's networks."""
    return any(
        static_address == address and (asker.networks is None or network in asker.networks)
        for network, static_address in entry.static_addresses
    )


def _is_service_visible(entry: ServiceEntry, asker: DnsClient) -> bool:
    """Return whether a service is visible to a client."""
    if asker.networks is None:
        return True
    if not entry.networks:
        return entry.key.project == asker.project
    return not asker.networks.isdisjoint(entry.networks)


def _is_name_visible(entry: ServiceEntry, text: str, asker: DnsClient) -> bool:
    """Return whether a service's name or alias is visible to a client."""
    if text in entry.short_names:
        return _is_service_visible(entry, asker)
    if asker.networks is None:
        return True
    return any((network, text) in entry.aliases for network in asker.networks)


def _is_name_withheld(entry: ServiceEntry, text: str, asker: DnsClient) -> bool:
    """Return whether `use_service_name_alias` is off on every network shared with a client."""
    shared = entry.networks.intersection(asker.networks or ())
    return bool(shared) and all(
        (network, NO_SERVICE_NAME) in entry.aliases and (network, text) not in entry.aliases
        for network in shared
    )


def _select_endpoints(
    entry: ServiceEntry, views: Iterable[EndpointView], asker: DnsClient
) -> EndpointSelection:
    """Select the endpoints of a service that are served to a client."""
    return select_endpoints(views, asker.networks if entry.networks else None)


def _endpoints_for_name(
    entry: ServiceEntry, text: str, asker: DnsClient, *, has_placeholders: bool = False
) -> tuple[EndpointView, ...]:
    """Return the endpoints that a name of a service stands for; those of an alias that have it."""
    views = entry.endpoints + entry.placeholders if has_placeholders else entry.endpoints
    if text in entry.short_names or all(alias != text for _, alias in entry.aliases):
        return views
    named = tuple(
        view
        for view in views
        if any(
            alias.lower() == text and (asker.networks is None or network in asker.networks)
            for network, alias in view.endpoint.aliases
        )
    )
    return named or views  # on these networks it is no alias, but Swarm's name


def _endpoint_addresses(views: Iterable[EndpointView], asker: DnsClient) -> list[str]:
    pairs = ((view.endpoint.address, asker.has_ipv6 and view.endpoint.address6) for view in views)
    return [address for pair in pairs for address in pair if address]


def _match_service(entry: ServiceEntry, text: str, asker: DnsClient) -> ServiceMatch:
    if entry.has_name_owner:
        views = _endpoints_for_name(entry, text, asker, has_placeholders=True)
        selection = _select_endpoints(entry, views, asker)
        if selection.used and all(owns_service_name(view.endpoint) for view in selection.used):
            return ServiceMatch(entry.key, "", selection)

    def select() -> EndpointSelection:
        views = _endpoints_for_name(entry, text, asker)
        return prefer_own_zone(_select_endpoints(entry, views, asker))

    return ServiceMatch(entry.key, entry.vip, select if entry.vip else select())


def _build_service_result(
    entries: list[ServiceEntry], text: str, asker: DnsClient, keys: set[str]
) -> LookupResult:
    # Of the members that share an alias, those without a container are a last resort.
    running = [entry for entry in entries if not entry.has_only_placeholders]
    matches = [_match_service(entry, text, asker) for entry in running or entries]
    addresses: list[str] = []
    for match in matches:
        if match.vip:
            addresses.append(match.vip)
        if asker.has_ipv6 or not match.vip:  # there are no IPv6 VIPs
            direct = _endpoint_addresses(repeat_by_weight(match.selection.used), asker)
            addresses += [address for address in direct if ":" in address or not match.vip]
    return _build_address_result(keys, addresses, matches)


def _match_tasks(entry: ServiceEntry, text: str, asker: DnsClient) -> list[ServiceMatch]:
    """Select the served endpoints; a member gets all its peers, whose health may depend on it."""
    views = _endpoints_for_name(entry, text, asker)
    groups = [views]
    is_own = entry.key == ServiceKey(asker.project, asker.service)
    if is_own and any(is_member(view.endpoint) for view in views):
        groups = [tuple(group) for _, group in itertools.groupby(views, lambda v: v.endpoint.slot)]
    return [ServiceMatch(entry.key, "", _select_endpoints(entry, group, asker)) for group in groups]


def _build_tasks_result(
    entries: list[ServiceEntry], text: str, asker: DnsClient, keys: set[str]
) -> LookupResult:
    matches = [match for entry in entries for match in _match_tasks(entry, text, asker)]
    if asker == HOST_CLIENT:  # the ingress proxy balances over these; containers look for peers
        matches = [dataclasses.replace(m, served=prefer_own_zone(m.selection)) for m in matches]
    addresses = [
        a
        for match in matches
        for a in _endpoint_addresses(repeat_by_weight(match.selection.used), asker)
    ]
    for match in matches:
        addresses += _endpoint_addresses(_list_starting_peers(match, asker), asker)
    found = _build_address_result(keys, addresses, matches)
    if asker == HOST_CLIENT and found.weighted_addresses:
        return dataclasses.replace(found, addresses=found.weighted_addresses, weighted_addresses=())
    return found


def _build_slot_result(
    entries: list[ServiceEntry], text: str, slot: int, asker: DnsClient, keys: set[str]
) -> LookupResult:
    matches = (
        _match_containers(
            entry, _endpoints_for_name(entry, text, asker, has_placeholders=True), slot, asker
        )
        for entry in entries
    )
    return _build_containers_result([match for match in matches if match], asker, keys)


def _match_containers(
    entry: ServiceEntry, views: tuple[EndpointView, ...], name: int | str, asker: DnsClient
) -> ServiceMatch | None:
    """Select the endpoints with a slot or a host name; None: the client sees no such endpoint."""
    if isinstance(name, int):
        named = [view for view in views if view.endpoint.slot.slot == name]
    else:
        named = [view for view in views if read_hostname(view.endpoint) == name]
    selection = _select_endpoints(entry, named, asker)
    if all(judged.reason == OTHER_NETWORK_REASON for judged in selection.decisions):
        return None
    return ServiceMatch(
        entry.key, "", _drop_if_node_lost(selection, lambda: _select_endpoints(entry, views, asker))
    )


def _build_containers_result(
    matches: list[ServiceMatch], asker: DnsClient, keys: set[str]
) -> LookupResult:
    if not matches:
        return LookupResult(frozenset(keys), exists=False)
    addresses = [a for match in matches for a in _endpoint_addresses(match.selection.used, asker)]
    return _build_address_result(keys, addresses, matches)


def _drop_if_node_lost(
    slot_selection: EndpointSelection, select_service: Callable[[], EndpointSelection]
) -> EndpointSelection:
    """Return what is served of a slot: nothing on a dead node while others are served."""
    is_lost = (
        bool(slot_selection.used)
        and not is_member(slot_selection.used[0].endpoint)
        and classify_endpoint(slot_selection.used[0])[0] is EndpointStatus.ON_DEAD_NODE
    )
    if not is_lost or classify_endpoint(select_service().used[0])[0] is EndpointStatus.ON_DEAD_NODE:
        return slot_selection
    judged = tuple(
        dataclasses.replace(judgement, is_used=False) for judgement in slot_selection.decisions
    )
    return EndpointSelection((), judged, is_last_resort=False)


def _build_srv_result(
    entries: list[ServiceEntry], text: str, port: tuple[str, str], asker: DnsClient, keys: set[str]
) -> LookupResult:
    """Return the service records of a port, by (name, protocol)."""
    records: list[SrvRecord] = []
    matches: list[ServiceMatch] = []
    for entry in entries:
        selection = _select_endpoints(entry, _endpoints_for_name(entry, text, asker), asker)
        matches.append(ServiceMatch(entry.key, "", selection))
        for view in selection.used:
            endpoint = view.endpoint
            target = slot_fqdn(entry.key.project, entry.key.service, endpoint.slot.slot)
            address6 = endpoint.address6 if asker.has_ipv6 else ""
            records += [
                SrvRecord(endpoint_port.number, target, endpoint.address, address6)
                for endpoint_port in endpoint.ports
                if (endpoint_port.name.lower(), endpoint_port.protocol) == port
            ]
    exists = bool(records)
    return LookupResult(
        frozenset(keys), exists=exists, srv_records=tuple(records), matched_services=tuple(matches)
    )


def _build_address_result(
    keys: set[str], addresses: list[str], considered: list[ServiceMatch]
) -> LookupResult:
    unique = tuple(dict.fromkeys(addresses))
    has_shares = len(unique) < len(addresses) and any(
        view.endpoint.share is not None for match in considered for view in match.selection.used
    )
    turns = tuple(addresses) if has_shares else ()
    return LookupResult(
        frozenset(keys),
        addresses=unique,
        matched_services=tuple(considered),
        weighted_addresses=turns,
    )
