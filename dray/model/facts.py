"""Defines gossip state: the members and service endpoints that DNS and load balancing read.

Gossip spreads *facts*: small versioned key-value pairs that a node publishes about itself. Readers
get a `FactView`, an immutable snapshot, and learn from `changed_since` which services changed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from dray.model.endpoints import Endpoint
from dray.model.keys import ServiceKey, ServiceRevision
from dray.model.members import MemberState, ReachKind
from dray.model.ports import PublishedPort
from dray.names import NodeId

FACTS_BYTES_MAX: Final = 65_536  # of all facts of one node; peers receive no more
MEMBERS_MAX: Final = 1_000  # nodes that gossip is built and measured for
ENDPOINTS_MAX: Final = 50_000  # endpoints in the cluster that it is built and measured for


@dataclass(frozen=True, slots=True, order=True)
class FactVersion:
    """The version of a fact, ordered by the daemon's boot number (`life`) first."""

    life: int
    version: int


@dataclass(frozen=True, slots=True, order=True)
class FactKey:
    """The key of a fact: the publishing node and a name.

    Names are "service:shop/web" (its endpoints on that node), "node:address", "node:faults" ….
    """

    node_id: NodeId
    name: str


@dataclass(frozen=True, slots=True)
class Fact:
    """A value that a node publishes about itself.

    Attributes:
        key: The fact's publisher and subject.
        version: Which of two is newer.
        value: Packed bytes; None is a tombstone: the fact is gone.
    """

    key: FactKey
    version: FactVersion
    value: bytes | None


@dataclass(frozen=True, slots=True)
class Member:
    """This node's knowledge of one peer; its own probes and others' reports are kept apart.

    Attributes:
        node_id: The peer.
        name: The peer's name.
        address: IP address by which it is reached.
        gossip_port: UDP and TCP port of gossip.
        life: Boot number of its daemon.
        incarnation: The peer's SWIM incarnation (refutation counter) within that boot.
        state: The member's membership state.
        seen: Result of this node's latest probe; None: not probed since the daemon started.
        seen_at_s: When the probe of `seen` took place, on this node's monotonic clock.
        heard_state: The peer's state as last reported by others.
        heard_from: The original reporter; None: the peer itself, or unknown.
        heard_reach: With SUSPECT, STALLED and DEAD: the reporter's probe result; None: unknown.
            REFUSED means that the daemon is gone; its containers may still run.
        last_contact_at_s: When anything last came directly from it, monotonic; None: never.
        rtt_s: Smoothed round-trip time; None: not measured.
        flaps: How often the peer was declared dead and came back since this daemon started.
        state_since_s: When the peer entered its current state, on this node's monotonic clock.
    """

    node_id: NodeId
    name: str
    address: str
    gossip_port: int
    life: int
    incarnation: int
    state: MemberState
    seen: ReachKind | None = None
    seen_at_s: float = 0.0
    heard_state: MemberState = MemberState.ALIVE
    heard_from: NodeId | None = None
    heard_reach: ReachKind | None = None
    last_contact_at_s: float | None = None
    rtt_s: float | None = None
    flaps: int = 0
    state_since_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ServiceFacts:
    """One node's gossip record of a service, or the merged record of all nodes.

    A node that knows a service may publish this without endpoints.

    Attributes:
        service_revision: Newest service revision that the node has received. When nodes disagree on
            the fields below, the higher revision wins.
        vip: The service's virtual IP, IPv4 or IPv6; empty without one.
        published: The service's ports that every node forwards to it (ingress), as the revision has
            them.
        affinity: Whether connections of one client stay with one endpoint.
        static: Addresses that the file names for it (`ipv4_address`), as (full name of the Compose
            network, IPv4 address), sorted. They lead to its endpoints, as its virtual IP does.
        endpoints: The service's running tasks on the reporting node, by (slot, task id).
    """

    service_revision: ServiceRevision
    vip: str = ""
    published: tuple[PublishedPort, ...] = ()
    affinity: bool = False
    endpoints: tuple[Endpoint, ...] = ()
    static: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class EndpointView:
    """An endpoint together with the state of the member that published it.

    Attributes:
        endpoint: The endpoint.
        node_id: Who published it.
        member_state: The membership state of the publishing node.
        is_daemon_down: Only the publishing node's daemon is known to be dead: its kernel refuses
            connections (the leader's *agent_down*). Its containers may still run.
        is_preferred: The service prefers the caller's zone, and the endpoint is in the zone of the
            node whose view this is.
    """

    endpoint: Endpoint
    node_id: NodeId
    member_state: MemberState
    is_daemon_down: bool = False
    is_preferred: bool = False


class NodeEndpoints(NamedTuple):
    """One node's endpoints of a service; the other fields are those of `EndpointView`."""

    endpoints: tuple[Endpoint, ...]
    member_state: MemberState
    is_daemon_down: bool = False
    is_preferred: bool = False


class FactView(Protocol):
    """One node's view of the cluster at one moment. Immutable: a newer view is another object.

    All of it comes from local facts: it can be read with every scheduler and etcd gone. Ordering is
    by key, so that equal views read equally.
    """

    @property
    def sequence(self) -> int:
        """Number of the view on this node; a newer view has a higher one."""
        ...

    @property
    def members_sequence(self) -> int:
        """Rises when a member comes, goes or changes, or a fact that is not a service's changes.

        Times of contact and probe results do not count.
        """
        ...

    def members(self) -> Iterator[Member]:
        """Yield every member that is known, the node itself and dead ones included, by node id."""
        ...

    def member(self, node_id: NodeId) -> Member | None:
        """Return one member, or None if unknown."""
        ...

    def services(self) -> Iterator[ServiceKey]:
        """Yield the services that any node publishes, in order, also without endpoints."""
        ...

    def service(self, service: ServiceKey) -> ServiceFacts | None:
        """Return the merged record of a service, or None if no node publishes it.

        Revision, VIP, published ports and affinity are those of the highest service revision that a
        usable member (neither dead nor left) publishes; if there is none, that any member does. Of
        equal revisions the lowest node id's. `endpoints` are all of them, ordered as in `endpoints`
        below, also those of dead members.
        """
        ...

    def endpoints(self, service: ServiceKey) -> tuple[EndpointView, ...]:
        """Return all known endpoints of a service, by (slot, node id); also those of dead members.

        Which of them may be served is the reader's rule: node/core/usable_endpoints.py.
        """
        ...

    def service_settings(self, service: ServiceKey) -> ServiceFacts | None:
        """Return `service` without its endpoints, in a time that does not depend on them."""
        ...

    def endpoints_by_node(self, service: ServiceKey) -> Mapping[NodeId, NodeEndpoints]:
        """Return `endpoints` by the node that publishes them, without visiting each one."""
        ...

    def fact(self, key: FactKey) -> Fact | None:
        """Return one fact, or None if it is unknown or deleted."""
        ...

    def changed_since(self, sequence: int) -> frozenset[ServiceKey] | None:
        """Return the services that changed after an earlier view: endpoints, or their members.

        None when that view is too old to tell: look at everything.
        """
        ...

    def only_adds_since(self, sequence: int) -> bool:
        """Return whether services changed after an earlier view, and only by additions.

        True when every change adds endpoints to a service that already had ready ones, and leaves
        those unchanged. False when that view is too old to tell.
        """
        ...
