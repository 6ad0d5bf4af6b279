"""Keeps one service's nftables entries up to date, with work in proportion to each change.

The rules are those of `load_balancing.py`, applied to the slots that changed. The backend list is
built anew when its settings or the kind of endpoints in use change, and in a canary update, whose
weights depend on all endpoints.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Literal, NamedTuple, TypeAlias

from dray.model import EndpointView, NodeEndpoints, ServiceFacts, ServiceRevision
from dray.names import NodeId
from dray.node.core.endpoint_changes import DerivedSet, EndpointSlots, Slot, diff_endpoints
from dray.node.core.member_marks import is_member
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint, select_endpoints
from dray.node.network.core.table.load_balancing import (
    NodePort,
    addresses_to_keep_in_conntrack,
    build_dnat_entries,
    build_network_membership_entries,
    build_picker_entries,
    build_place_entry,
    build_service_entries,
    fill_places,
    list_frontends,
    list_silent_addresses,
    reassign_affinity_buckets,
)
from dray.node.network.core.table.ranges import RANGE_FAMILY
from dray.node.network.core.table.ruleset import SHARED_PLACES_MAX, AddressLayout
from dray.node.network.core.table.state import NftChanges, NftEntries, NftEntry


class _Tier(NamedTuple):
    """Endpoints of one status, in all zones or only in this node's."""

    status: EndpointStatus
    is_near: bool = False


class _Network(NamedTuple):
    name: str


_Trait: TypeAlias = _Tier | _Network | Literal["share", "member", "outside"]
_MembershipContext: TypeAlias = tuple[ServiceFacts, frozenset[str], AddressLayout]


class ServiceUpdate(NamedTuple):
    """What newer endpoints change, apart from the backend list.

    Attributes:
        memberships: Changes of the sets of networks and of known addresses.
        ended_addresses: Containers whose connections must be closed.
        newly_silent: Additions to `list_silent_addresses`.
        no_longer_silent: Removals from it: these containers are back, replaced or gone.
    """

    memberships: NftChanges
    ended_addresses: Sequence[str]
    newly_silent: Sequence[str]
    no_longer_silent: Sequence[str]


class ServiceTable:
    """One service's part of the table. Call `follow`, then `patch_backends` or `build_backends`."""

    def __init__(self) -> None:
        self._by_node: Mapping[NodeId, NodeEndpoints] = {}
        self._slots = EndpointSlots()
        self._traits = DerivedSet(_list_traits)
        self._memberships = DerivedSet(_list_memberships)
        self._flows = DerivedSet(_list_flow_addresses)
        self._silent = DerivedSet(list_silent_addresses)
        self._usable = DerivedSet(_list_usable_addresses)
        self._usable_change: tuple[list[str], list[str]] = ([], [])
        self._tier = _Tier(EndpointStatus.EXCLUDED)
        self._networks: set[str] = set()
        self._places: list[str] = []
        self._place_by_address: dict[str, int] = {}
        self._buckets: tuple[str, ...] = ()
        self._built_for: object = None

    @property
    def best_status(self) -> EndpointStatus:
        """The best status among the endpoints."""
        return self._tier.status

    @property
    def flow_addresses(self) -> Set[str]:
        """The containers whose connections are kept."""
        return self._flows.items

    @property
    def has_members(self) -> bool:
        """Whether an endpoint belongs to a member of a set."""
        return "member" in self._traits.items

    def is_on_any(self, networks: Set[str]) -> bool:
        """Return whether an endpoint is on one of these networks."""
        return not self._networks.isdisjoint(networks)

    def list_views(self) -> tuple[EndpointView, ...]:
        """Return all endpoints."""
        return self._slots.list_views()

    def list_changed_views(self) -> list[EndpointView]:
        """Return the endpoints of the slots that the last `follow` changed."""
        return [view for _, slot in self._slots.changed for view in slot]

    def list_node_views(self, node_id: NodeId) -> list[EndpointView]:
        """Return the endpoints on one node."""
        node = self._by_node.get(node_id)
        return [EndpointView(e, node_id, *node[1:]) for e in node.endpoints] if node else []

    def follow(
        self,
        by_node: Mapping[NodeId, NodeEndpoints],
        vip: str,
        networks: frozenset[str],
        layout: AddressLayout,
    ) -> ServiceUpdate:
        """Take the service's present endpoints; `networks` are those of this node's containers."""
        slots = self._slots
        slots.apply(diff_endpoints(self._by_node, by_node))
        self._by_node = by_node
        if any(self._traits.follow(slots, layout)):
            traits = self._traits.items
            self._tier = _choose_tier(traits)
            self._networks = {trait.name for trait in traits if isinstance(trait, _Network)}
        self._usable_change = self._usable.follow(slots, self._tier)
        has_ready = self.best_status <= EndpointStatus.READY_ON_SUSPECT_NODE
        ended, _ = self._flows.follow(slots, (layout, has_ready))
        # Without the node's other networks, whose changes would make it visit all slots.
        shared = networks.intersection(self._networks)
        context = (ServiceFacts(ServiceRevision(0), vip), shared, layout)
        removed, added = self._memberships.follow(slots, context)
        memberships = {**dict.fromkeys(removed), **dict.fromkeys(added, "")}
        no_longer_silent, newly_silent = self._silent.follow(slots, layout)
        return ServiceUpdate(memberships, ended, newly_silent, no_longer_silent)

    def build_backends(
        self, facts: ServiceFacts, ports: Sequence[NodePort], layout: AddressLayout
    ) -> NftEntries:
        """Return all entries that balance the service."""
        built = build_service_entries(facts, self.list_views(), ports, layout, tuple(self._places))
        self._places, self._buckets = list(built.backend_order), built.buckets
        self._place_by_address = {address: place for place, address in enumerate(self._places)}
        self._built_for = self._describe_list(facts, ports, layout)
        return built.entries

    def invalidate_backends(self) -> None:
        """Note that the table did not get the last result of `build_backends`."""
        self._built_for = None

    def patch_backends(
        self, facts: ServiceFacts, ports: Sequence[NodePort], layout: AddressLayout
    ) -> NftChanges | None:
        """Return the changes of the entries that balance the service; None: build them anew."""
        if self._built_for is None or self._built_for != self._describe_list(facts, ports, layout):
            return None
        removed, added = self._usable_change
        if not removed and not added:
            return {}
        old_count = len(self._places)
        holes = [self._place_by_address.pop(address) for address in removed]
        moved = fill_places(self._places, holes, added)
        self._place_by_address.update((self._places[place], place) for place in moved)
        targets: Sequence[str] = self._places
        if facts.affinity:
            before = self._buckets
            targets = self._buckets = reassign_affinity_buckets(before, self._usable.items, added)
            moved = [bucket for bucket, old in enumerate(before) if old != targets[bucket]]
            old_count = len(before)
        changes: dict[NftEntry, str | None] = {}
        count, is_sticky = len(targets), facts.affinity
        for frontend in list_frontends(facts, ports, has_lists=layout.has_lists):
            if frontend.family == RANGE_FAMILY:
                changes.update(build_dnat_entries(frontend, targets, is_sticky=is_sticky))
                continue
            changes.update(build_picker_entries(frontend, count, is_sticky=is_sticky))
            for place in (*moved, *range(count, old_count)):
                address = targets[place] if place < count else ""
                entry, value = build_place_entry(
                    frontend, count, place, address, is_sticky=is_sticky
                )
                changes[entry] = value if address else None
        return changes

    def _describe_list(
        self, facts: ServiceFacts, ports: Sequence[NodePort], layout: AddressLayout
    ) -> object:
        """Return what must stay the same for the list to be patched; None: it cannot be."""
        traits, count = self._traits.items, len(self._usable.items)
        if "share" in traits or (ports and "outside" in traits):
            return None
        if not 0 < count <= layout.backends_max:
            return None
        return (facts.vip, facts.static, facts.affinity, ports, layout, count > SHARED_PLACES_MAX)


def _list_used(slot: Slot) -> tuple[EndpointStatus, Slot]:
    """Return a slot's best status, and its endpoints that are used if no slot has a better one."""
    used = slot if len(slot) == 1 else select_endpoints(slot).used
    status = classify_endpoint(used[0])[0] if used else EndpointStatus.EXCLUDED
    return status, () if status is EndpointStatus.EXCLUDED else used


def _list_traits(slot: Slot, layout: AddressLayout) -> Iterator[_Trait]:
    status, used = _list_used(slot)
    yield from (_Tier(status, view.is_preferred) for view in used)
    for view in slot:
        endpoint = view.endpoint
        yield from map(_Network, endpoint.networks)
        if endpoint.share is not None:
            yield "share"
        if is_member(endpoint):
            yield "member"
        if endpoint.address and not layout.is_cluster_address(endpoint.address):
            yield "outside"


def _choose_tier(traits: Set[_Trait]) -> _Tier:
    """Return the endpoints that `select_endpoints` and `prefer_own_zone` use without a canary."""
    statuses = (trait.status for trait in traits if isinstance(trait, _Tier))
    best = min(statuses, default=EndpointStatus.EXCLUDED)
    return _Tier(best, best <= EndpointStatus.READY_ON_SUSPECT_NODE and _Tier(best, True) in traits)


def _list_usable_addresses(slot: Slot, tier: _Tier) -> list[str]:
    status, used = _list_used(slot)
    return [
        view.endpoint.address
        for view in (used if status is tier.status else ())
        if view.endpoint.address and (view.is_preferred or not tier.is_near)
    ]


def _list_flow_addresses(slot: Slot, context: tuple[AddressLayout, bool]) -> frozenset[str]:
    return addresses_to_keep_in_conntrack(slot, context[0], has_other_ready=context[1])


def _list_memberships(slot: Slot, context: _MembershipContext) -> NftEntries:
    facts, networks, layout = context
    return build_network_membership_entries(facts, slot, networks, layout)
