"""Indexes services by DNS name, alias and address, updating only what a change touches.

Each lookup has a *key*, a short string. The keys of a change identify the cached responses to
invalidate: those of the service's names, and of the changed slots' host names and addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, Literal, TypeAlias

from dray.model import EndpointView, ServiceKey
from dray.names import dns_label, is_project_name
from dray.node.core.endpoint_changes import DerivedSet, EndpointSlots, Slot
from dray.node.core.member_marks import is_placeholder, owns_service_name, restore_address
from dray.node.dns.core.feed import ServiceAddresses, ServiceUpdate
from dray.node.dns.core.hostnames import (
    HOSTNAME_NETWORK,
    NO_SERVICE_NAME,
    TENANT_ALIAS,
    read_hostname,
)
from dray.node.dns.core.names import service_short_names

_Term: TypeAlias = tuple[Literal["project", "network", "address"], str, str]
"""What a service is found by: a name in a project or on a network, or an address."""
_Trait: TypeAlias = tuple[str, str, str]
_TENANT: Final = ("tenant", "", "")
_RUNNING: Final = ("running", "", "")
_PLACEHOLDER: Final = ("placeholder", "", "")
_NAME_OWNER: Final = ("name owner", "", "")


def name_key(text: str, project: str) -> str:
    """Return the key of a lookup of a service or an alias in a project."""
    return f"{text}.{project}"


def alias_key(text: str) -> str:
    """Return the key of a lookup of a name on networks, whatever the project."""
    return f"*{text}"


def address_key(address: str) -> str:
    """Return the key of a lookup of an address."""
    return f"@{address}"


def service_key(service: ServiceKey) -> str:
    """Return the key that every change of a service invalidates."""
    return f"/{service.project}/{service.service}"


def tag_hostname(hostname: str) -> str:
    """Return a host name's form in the index; no service's name there has a capital letter."""
    return f"H{hostname}"


def tag_stem(stem: str) -> str:
    """Return the index form of `web` or `shop-web`, which name a container with `-SLOT`."""
    return f"S{stem}"


class ServiceEntry:
    """The zone's data for one service.

    Attributes:
        vip: Its own address; empty without one.
        static_addresses: Further addresses of its own, as (network, address).
        short_names: How it is called in its project.
        aliases: (network, alias) pairs of any endpoint, aliases in lower case.
        networks: Networks of any endpoint.
    """

    def __init__(self, key: ServiceKey) -> None:
        self.key = key
        self.vip = ""
        self.static_addresses: tuple[tuple[str, str], ...] = ()
        self.short_names = service_short_names(key.service)
        self.aliases: frozenset[tuple[str, str]] = frozenset()
        self.networks: frozenset[str] = frozenset()
        self._slots = EndpointSlots()
        self._traits = DerivedSet(_list_traits)
        self._slot_terms = DerivedSet(_list_slot_terms)
        self._own_terms: set[_Term] = set()
        self._views: tuple[Slot, Slot] | None = None

    @property
    def endpoints(self) -> tuple[EndpointView, ...]:
        """All known ones but placeholders, by (slot, node id)."""
        return self._list_views()[0]

    @property
    def placeholders(self) -> tuple[EndpointView, ...]:
        """Members without a container, with their addresses."""
        return self._list_views()[1]

    @property
    def named_networks(self) -> frozenset[str]:
        """The networks on which its own name resolves."""
        return self.networks - {net for net, alias in self.aliases if alias == NO_SERVICE_NAME}

    @property
    def is_confined(self) -> bool:
        """Whether it belongs to a tenant's project."""
        return _TENANT in self._traits.items

    @property
    def has_only_placeholders(self) -> bool:
        """Whether it has members, and none of them has a container."""
        return _PLACEHOLDER in self._traits.items and _RUNNING not in self._traits.items

    @property
    def has_name_owner(self) -> bool:
        """Whether its name may resolve to a member instead of its VIP."""
        return _NAME_OWNER in self._traits.items

    def _list_views(self) -> tuple[Slot, Slot]:
        if self._views is None:
            views = self._slots.list_views()
            self._views = (views, ())
            if _PLACEHOLDER in self._traits.items:
                self._views = (
                    tuple(view for view in views if not is_placeholder(view.endpoint)),
                    tuple(
                        replace(view, endpoint=restore_address(view.endpoint))
                        for view in views
                        if is_placeholder(view.endpoint)
                    ),
                )
        return self._views

    def apply_update(self, update: ServiceUpdate) -> dict[_Term, bool]:
        """Return the terms whose answers may have changed, and whether it has each one now."""
        addresses = update.addresses or ServiceAddresses()
        is_reshaped = (
            addresses != (self.vip, self.static_addresses)
            or update.addresses is None
            or not self._own_terms
        )
        if not is_reshaped and not update.changes:
            return {}
        self._slots.apply(update.changes)
        self._views = None
        touched = set(self._own_terms)
        is_reshaped |= any(self._traits.follow(self._slots, None))
        if is_reshaped:
            self.vip, self.static_addresses = addresses
            traits = self._traits.items
            self.aliases = frozenset((net, text) for kind, net, text in traits if kind == "alias")
            self.networks = frozenset(network for kind, network, _ in traits if kind == "network")
            self._own_terms = set(self._list_own_terms() if update.addresses else ())
        context = (self.key.project, self.networks)
        removed, _ = self._slot_terms.follow(self._slots, context)
        terms = self._slot_terms.items
        if is_reshaped:  # who sees the other slots may have changed too
            touched.update(self._own_terms, removed, terms)
        for before, after in self._slots.changed:
            touched.update(_list_slot_terms(before + after, context))
        return {term: term in terms or term in self._own_terms for term in touched}

    def _list_own_terms(self) -> Iterator[_Term]:
        project, service = self.key.project, self.key.service
        stems = map(tag_stem, (dns_label(service), f"{project}-{service.lower()}"))
        for text in self.short_names:
            yield from _list_name_terms(text, project, self.named_networks)
        for text in stems:
            yield from _list_name_terms(text, project, self.networks)
        for network, alias in self.aliases:
            yield from _list_name_terms(alias, project, (network,))
        for address in filter(None, (self.vip, *(address for _, address in self.static_addresses))):
            yield ("address", "", address)


def _list_traits(slot: Slot, _: None) -> Iterator[_Trait]:
    for view in slot:
        endpoint = view.endpoint
        yield _PLACEHOLDER if is_placeholder(endpoint) else _RUNNING
        if owns_service_name(endpoint):
            yield _NAME_OWNER
        for network in endpoint.networks:
            yield ("network", network, "")
        for network, alias in endpoint.aliases:
            if network != HOSTNAME_NETWORK:
                yield ("alias", network, alias.lower())
            elif (network, alias) == TENANT_ALIAS:
                yield _TENANT


def _list_slot_terms(slot: Slot, context: tuple[str, frozenset[str]]) -> Iterator[_Term]:
    for view in slot:
        endpoint = restore_address(view.endpoint)
        for address in filter(None, (endpoint.address, endpoint.address6)):
            yield ("address", "", address)
        if hostname := read_hostname(endpoint):
            yield from _list_name_terms(tag_hostname(hostname), *context)


def _list_name_terms(text: str, project: str, networks: Iterable[str]) -> Iterator[_Term]:
    yield ("project", project, text)
    for network in networks:
        yield ("network", network, text)


def _get_lookup_key(term: _Term) -> str:
    kind, scope, text = term
    if kind == "project":
        return name_key(text, scope)
    return alias_key(text) if kind == "network" else address_key(text)


class ServiceIndex:
    """The services, indexed by name, alias and address."""

    def __init__(self) -> None:
        self.services: dict[ServiceKey, ServiceEntry] = {}
        self._services_by_term: dict[_Term, set[ServiceKey]] = {}

    def apply_update(self, update: ServiceUpdate) -> set[str]:
        """Apply the change of a service; return the keys of the lookups that it may change.

        A service whose names are not valid in DNS is left out. The cluster never creates such
        names, but facts come from other nodes.
        """
        key = update.service
        entry = self.services.get(key)
        if entry is None:
            if not (update.addresses and dns_label(key.service) and is_project_name(key.project)):
                return set()
            entry = self.services[key] = ServiceEntry(key)
        terms = entry.apply_update(update)
        for term, is_present in terms.items():
            services = self._services_by_term.setdefault(term, set())
            (services.add if is_present else services.discard)(key)
            if not services:
                del self._services_by_term[term]
        if update.addresses is None:
            del self.services[key]
        return {service_key(key), *map(_get_lookup_key, terms)} if terms else set()

    def find_by_name(self, project: str, text: str) -> list[ServiceEntry]:
        """Return the services that have this name or alias in their project, in order."""
        return self._find([("project", project, text)])

    def find_on_networks(self, networks: Iterable[str], text: str) -> list[ServiceEntry]:
        """Return the services that have this name or alias on any of some networks, in order."""
        return self._find(("network", network, text) for network in networks)

    def find_by_address(self, address: str) -> list[ServiceEntry]:
        """Return the services that have this address, or an endpoint that does, in order."""
        return self._find([("address", "", address)])

    def _find(self, terms: Iterable[_Term]) -> list[ServiceEntry]:
        keys = {key for term in terms for key in self._services_by_term.get(term, ())}
        return [self.services[key] for key in sorted(keys)]
