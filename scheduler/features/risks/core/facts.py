"""Defines what a prediction needs besides the store and the nodes' reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field

from dray.addresses import is_ip, is_loopback
from dray.images import is_sent
from dray.model import PullPolicy, ServiceKey, ServiceRecord
from dray.names import NodeId
from dray.scheduler.planning.reconcile import ObservedState
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.interface import StoreMember


@dataclass(frozen=True, slots=True)
class Managers:
    """The nodes of the control plane; None stands for a host that is not a node.

    Attributes:
        etcd: Those of etcd's healthy members.
        etcd_size: The number of all its members.
        schedulers: Those of the running schedulers.
        is_known: Every healthy member of a managed etcd was matched to a node.
    """

    etcd: tuple[NodeId | None, ...] = (None,)
    etcd_size: int = 1
    schedulers: tuple[NodeId | None, ...] = (None,)
    is_known: bool = True

    def explain_no_leader(self, lost: Set[NodeId]) -> str:
        """Return why nothing would be planned without these nodes; empty: a leader remains."""
        left = sum(node_id not in lost for node_id in self.etcd)
        if 2 * left <= self.etcd_size:
            return f"the managers lose their quorum ({left} of {self.etcd_size} left)"
        return "no scheduler is left" if all(node in lost for node in self.schedulers) else ""


@dataclass(frozen=True, slots=True)
class ImageCopies:
    """The nodes that have an image which no registry provides, and those that did not respond.

    Attributes:
        spares: The holders of a copy that the leader has made, which other nodes may copy.
    """

    holders: frozenset[NodeId] = frozenset()
    unknown: frozenset[NodeId] = frozenset()
    spares: frozenset[NodeId] = frozenset()


@dataclass(frozen=True, slots=True)
class Facts:
    """The responses of etcd, the nodes and DNS.

    Attributes:
        images: By name on the nodes; any node can get an absent one.
        addresses: Of ingress host names; an absent one is unknown.
        replica_ages_s: Of each replicated volume, by holder.
        failover_obstacles: Why a replicated volume would not fail over now.
        is_preview: The state follows from a dry run, so new replicas are assumed to work.
        missing_copies: The holders of each image that needs another copy, and what prevents it.
    """

    managers: Managers = field(default_factory=Managers)
    images: Mapping[str, ImageCopies] = field(default_factory=dict)
    addresses: Mapping[str, frozenset[str]] = field(default_factory=dict)
    replica_ages_s: Mapping[VolumeKey, Mapping[NodeId, float]] = field(default_factory=dict)
    failover_obstacles: Mapping[VolumeKey, str] = field(default_factory=dict)
    is_preview: bool = False
    missing_copies: Mapping[ServiceKey, tuple[Set[NodeId], str]] = field(default_factory=dict)


def map_nodes_by_address(observed: ObservedState) -> dict[str, NodeId]:
    """Return the nodes by their advertised addresses."""
    return {node.info.advertise_address: key for key, node in observed.nodes.items() if node.info}


def locate_managers(
    snapshot: Snapshot, observed: ObservedState, etcd: Sequence[StoreMember], *, is_managed: bool
) -> Managers:
    """Match etcd's members, as the leader sees them, and the schedulers to nodes."""
    by_address = map_nodes_by_address(observed)

    def locate(address: str, local: NodeId | None = None) -> NodeId | None:
        host = address.rpartition(":")[0].strip("[]")
        named = None if is_ip(host) else snapshot.node_names.get(host.partition(".")[0])
        return by_address.get(host) or named or (local if is_loopback(host) else None)

    leader = snapshot.leader.record if snapshot.leader else None
    here = leader.node_id or locate(leader.address) if leader else None
    healthy = tuple(locate(m.address, here) for m in etcd if m.healthy and not m.lacks_leader)
    schedulers = (item.node_id or locate(item.address) for item in snapshot.schedulers.values())
    return Managers(healthy, len(etcd), (here, *schedulers), not is_managed or all(healthy))


def may_lack_registry(record: ServiceRecord) -> bool:
    """Return whether nothing stored shows that nodes can pull a service's image."""
    return record.spec.image_pin is None or is_never_pulled(record)


def is_never_pulled(record: ServiceRecord) -> bool:
    """Return whether a service's image was built, or must not be pulled."""
    image = record.spec.pinned_image
    return is_sent(image.reference) or image.pull_policy is PullPolicy.NEVER


def list_host_names(snapshot: Snapshot) -> list[tuple[str, str]]:
    """Return the ingress host names of running services, each after its project."""
    return sorted(
        {
            (key.project, host)
            for key, record in snapshot.services.items()
            for route in record.spec.dray.ingress
            for host in route.hosts
            if not record.spec.is_stopped and not f".{host}".endswith(".localhost")
        }
    )
