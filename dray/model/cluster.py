"""Defines the stored records of the cluster and of its gossip keys."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model.encryption import NetworkEncryption
from dray.names import ClusterId

_ZONE_FAILOVER_DELAY_DEFAULT_S: Final = 120.0  # outlasts a router's restart


@dataclass(frozen=True, slots=True)
class ClusterLimits:
    """The limits of a cluster, set when it is created.

    Attributes:
        nodes_max: Nodes in the registry.
        tasks_per_node_max: Tasks of one node.
        events_max: Events kept.
        revisions_max: Revisions kept of one service.
        assignment_bytes_max: Size of one node's stored assignment.
        facts_bytes_max: Size of one node's gossip facts.
    """

    nodes_max: int = 10_000
    tasks_per_node_max: int = 508
    events_max: int = 10_000
    revisions_max: int = 20
    assignment_bytes_max: int = 1_048_576
    facts_bytes_max: int = 32_768


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The cluster itself, as `/dray/v1/cluster` holds it.

    Attributes:
        cluster_id: Random id, made once by `dray init`.
        generation: Raised by every restore from a backup, from 1.
        range_cidr: Range that the nodes' subnets come from.
        node_prefix_length: Prefix length of a node's subnet.
        vip_range_cidr: Range of the services' virtual IPs.
        range6_cidr: IPv6 range; empty: IPv6 is off.
        min_version: Always empty: each release works with the one before it.
        limits: Limits.
        created_unix_s: When the cluster was created.
        failover_delay_s: How long a node must be down before its tasks are replaced, unless their
            service has a delay of its own.
        protected_labels: Label keys that nodes cannot give themselves, with `*` for any text.
        encryption: The encryption of container traffic between nodes; None: it was never switched
            on.
        zone_failover_delay_s: The failover delay of a zone that is cut off; None: the default.
        instance_ids: The instances that it was restored from, and last its own. Empty: each
            generation is one.
        has_explicit_failover_delay: A user has set it, so even 0 applies to replicated volumes.
        allows_plain_text: Whether a user has chosen that nodes may join while traffic is not
            encrypted. None: an earlier release has created the cluster.
    """

    cluster_id: ClusterId
    generation: int = 1
    range_cidr: str = "10.192.0.0/11"
    node_prefix_length: int = 23
    vip_range_cidr: str = "10.224.0.0/16"
    range6_cidr: str = ""
    min_version: str = ""
    limits: ClusterLimits = ClusterLimits()
    created_unix_s: float = 0.0
    failover_delay_s: float = 0.0
    protected_labels: tuple[str, ...] = ()
    encryption: NetworkEncryption | None = None
    zone_failover_delay_s: float | None = None
    instance_ids: tuple[str, ...] = ()
    has_explicit_failover_delay: bool = False
    allows_plain_text: bool | None = None

    def choose_failover_delay_s(
        self, service_delay_s: float | None, *, is_zone_cut_off: bool
    ) -> float:
        """Return how long a service waits for a node that is down; its own delay has priority."""
        if service_delay_s is not None:
            return service_delay_s
        if not is_zone_cut_off:
            return self.failover_delay_s
        zone_delay_s = self.zone_failover_delay_s
        return max(
            self.failover_delay_s,
            _ZONE_FAILOVER_DELAY_DEFAULT_S if zone_delay_s is None else zone_delay_s,
        )


@dataclass(frozen=True, slots=True)
class GossipKey:
    """A key of the gossip keyring; its material never shows in `repr` or logs.

    Attributes:
        key_id: Number sent in clear with every datagram, 0 to 255.
        material: 32 bytes (AES-256-GCM).
        primary: Whether the key encrypts new datagrams; every key decrypts.
    """

    key_id: int
    material: bytes
    primary: bool = False

    def __repr__(self) -> str:
        """Return the key's number, never its material."""
        size = len(self.material)
        return f"GossipKey(key_id={self.key_id}, material=<{size} bytes>, primary={self.primary})"
