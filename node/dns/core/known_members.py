"""Remembers the members of sets, so that their names resolve while gossip lacks them.

That is between two tasks of a member, while it is stopped, and when this node boots before the
member's. A member is remembered while the leader lists it for a project on this node.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
from collections.abc import Mapping
from dataclasses import astuple, replace
from typing import Final

from dray.model import (
    Endpoint,
    EndpointView,
    Epoch,
    Health,
    MemberState,
    NodeEndpoints,
    ServiceFacts,
    ServiceKey,
    ServiceRevision,
    SlotKey,
)
from dray.names import NodeId, TaskId
from dray.node.core.member_marks import is_member, make_placeholder, restore_address
from dray.node.core.usable_endpoints import classify_endpoint

_NO_NODE: Final = NodeId("")
_NO_FACTS: Final = ServiceFacts(ServiceRevision(0))


class KnownMembers:
    """The last known names and addresses of members; `version` counts their changes."""

    def __init__(self) -> None:
        self.version = 0
        self._replicas: Mapping[ServiceKey, int] = {}
        self._facts: dict[ServiceKey, ServiceFacts] = {}

    def list_services(self) -> set[ServiceKey]:
        """Return the services that `complete` may add something to, or must forget."""
        return {*self._replicas, *self._facts}

    def has_service(self, service: ServiceKey) -> bool:
        """Return whether a service is in `list_services`."""
        return service in self._replicas or service in self._facts

    def set_replicas(self, replicas: Mapping[ServiceKey, int]) -> bool:
        """Set the member services and their numbers of replicas; return whether they changed."""
        before, self._replicas = self._replicas, replicas
        return before != replicas

    def complete(
        self, service: ServiceKey, facts: ServiceFacts | None, views: tuple[EndpointView, ...]
    ) -> tuple[ServiceFacts | None, dict[NodeId, NodeEndpoints]]:
        """Record what gossip has of a service; return its facts, and the missing members."""
        if service not in self._replicas:
            self.version += self._facts.pop(service, None) is not None
            return facts, {}
        before = self._facts.get(service, _NO_FACTS)
        by_slot = {endpoint.slot.slot: endpoint for endpoint in before.endpoints}
        present = set()
        for view in sorted(views, key=classify_endpoint, reverse=True):  # the fittest is last
            endpoint = view.endpoint
            if view.member_state is not MemberState.LEFT and restore_address(endpoint).address:
                present.add(endpoint.slot)
                by_slot[endpoint.slot.slot] = replace(make_placeholder(endpoint), epoch=Epoch(0, 0))
        kept = tuple(
            endpoint
            for slot, endpoint in sorted(by_slot.items())
            if slot <= self._replicas[service] and is_member(endpoint)
        )
        known = replace(_NO_FACTS, vip=(facts or before).vip, endpoints=kept)
        self._facts[service] = known
        self.version += known != before
        if missing := tuple(endpoint for endpoint in kept if endpoint.slot not in present):
            return facts or known, {_NO_NODE: NodeEndpoints(missing, MemberState.DEAD)}
        return facts, {}

    def serialize(self) -> bytes:
        """Return the data for `load`."""
        rows = [
            [
                *astuple(endpoint.slot),
                facts.vip,
                endpoint.task_id,
                endpoint.networks,
                endpoint.aliases,
            ]
            for facts in self._facts.values()
            for endpoint in facts.endpoints
        ]
        return json.dumps(rows).encode()

    def load(self, data: bytes) -> None:
        """Add what an earlier daemon knew; damaged data is ignored."""
        loaded: dict[ServiceKey, ServiceFacts] = {}
        with contextlib.suppress(ValueError, TypeError):  # only a cache of what gossip brings
            for project, service, slot, vip, task_id, networks, aliases in json.loads(data):
                endpoint = Endpoint(
                    SlotKey(str(project), str(service), int(slot)),
                    TaskId(str(task_id)),
                    Epoch(0, 0),
                    health=Health.STARTING,
                    networks=tuple(map(str, networks)),
                    aliases=tuple((str(network), str(alias)) for network, alias in aliases),
                )
                key = endpoint.slot.service_key
                loaded[key] = replace(
                    _NO_FACTS,
                    vip=str(ipaddress.ip_address(vip)) if vip else "",
                    endpoints=(*loaded.get(key, _NO_FACTS).endpoints, endpoint),
                )
        self._facts = loaded | self._facts
