"""Forwards the former addresses of members, for clients that resolved a service's name only once.

A member's address belongs to its node's subnet, so it changes in a move or a failover. The client's
node forwards, because the member's former node may be down. It does so until another service has
the address. Members are exempt: they would count a peer with two addresses twice.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
from collections.abc import Sequence, Set
from typing import Final

from dray.model import EndpointView, ServiceKey
from dray.node.core.member_marks import owns_service_name, restore_address
from dray.node.core.usable_endpoints import EndpointStatus, classify_endpoint, select_endpoints
from dray.node.network.core.table.load_balancing import Frontend, build_dnat_entries
from dray.node.network.core.table.ruleset import STATIC_ADDRESSES_SET
from dray.node.network.core.table.state import NftEntries, NftEntry

ADDRESSES_MAX: Final = 4_096


class MovedMembers:
    """The addresses that services' names have resolved to on this node.

    Attributes:
        services: The service of each address, least recently updated first.
        targets: The member's present address, by former address.
    """

    def __init__(self) -> None:
        self.services: dict[str, ServiceKey] = {}
        self.targets: dict[str, str] = {}
        self._addresses: dict[ServiceKey, set[str]] = {}

    def is_following(self, key: ServiceKey) -> bool:
        """Return whether a service's name has resolved to a member here."""
        return key in self._addresses

    def update(self, key: ServiceKey, views: Sequence[EndpointView], networks: Set[str]) -> None:
        """Follow a service's endpoints; `networks` are those of this node's containers.

        Of a service that has no members and is not followed, the changed endpoints suffice.
        """
        for view in views:
            endpoint = restore_address(view.endpoint)
            if endpoint.address and classify_endpoint(view)[0] < EndpointStatus.EXCLUDED:
                if owns_service_name(endpoint) and not networks.isdisjoint(endpoint.networks):
                    self._remember(endpoint.address, key)
                elif self.services.get(endpoint.address, key) != key:
                    self.forget(endpoint.address)
        if key not in self._addresses:
            return
        used = [restore_address(view.endpoint).address for view in select_endpoints(views).used]
        target = next(filter(None, used), "")
        running = {
            view.endpoint.address
            for view in views
            if classify_endpoint(view)[0] < EndpointStatus.ON_DEAD_NODE
        }
        for address in sorted(self._addresses[key]):
            self._remember(address, key)
            if target and address not in used and address not in running:
                self.targets[address] = target

    def forget(self, address: str) -> None:
        """Stop forwarding an address."""
        self.targets.pop(address, None)
        if key := self.services.pop(address, None):
            self._addresses[key].remove(address)
            if not self._addresses[key]:
                del self._addresses[key]

    def _remember(self, address: str, key: ServiceKey) -> None:
        self.forget(address)
        if len(self.services) >= ADDRESSES_MAX:
            self.forget(next(iter(self.services)))
        self.services[address] = key
        self._addresses.setdefault(key, set()).add(address)

    def build_entries(self) -> NftEntries:
        """Return the table's entries; the target's node still checks the client's networks."""
        entries = {NftEntry(STATIC_ADDRESSES_SET, address): "" for address in self.targets}
        for address, target in self.targets.items():
            entries |= build_dnat_entries(Frontend("vip", address), (target,), is_sticky=False)
        return entries

    def serialize(self) -> bytes:
        """Return the data for `load`."""
        rows = [
            [address, key.project, key.service, self.targets.get(address, "")]
            for address, key in self.services.items()
        ]
        return json.dumps(rows).encode()

    def load(self, data: bytes) -> None:
        """Add what an earlier daemon knew; damaged data is ignored."""
        with contextlib.suppress(ValueError, TypeError):  # only a cache of what gossip brings
            for text, project, service, target in json.loads(data):
                address = str(ipaddress.IPv4Address(text))
                self._remember(address, ServiceKey(str(project), str(service)))
                if target:
                    self.targets[address] = str(ipaddress.IPv4Address(target))
