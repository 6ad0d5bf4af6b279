"""Defines the gossip configuration: the node's identity and the SWIM protocol parameters."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from dray.errors import InvalidRequest
from dray.names import ClusterId, NodeId
from dray.node.gossip.core.interface import GossipAddress
from dray.node.gossip.core.wire.binary import MalformedData, WireError
from dray.node.gossip.core.wire.datagrams import decode_datagram, encode_datagram
from dray.node.gossip.core.wire.messages import PiggybackOnly, SenderHeader


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """This node's identity. `boot_number` grows at each restart of the daemon."""

    cluster_id: ClusterId
    node_id: NodeId
    name: str
    address: GossipAddress
    boot_number: int

    def __post_init__(self) -> None:
        """Check that the identity can be encoded.

        Raises:
            InvalidRequest: An id, the name, the address or the life is malformed.
        """
        try:
            data = encode_datagram(bytes(8), self.make_sender_header(0), 0, PiggybackOnly())
        except WireError as error:
            raise InvalidRequest(f"node {self.name!r} cannot gossip: {error}") from error
        problem = decode_datagram(data)
        if isinstance(problem, MalformedData):
            raise InvalidRequest(f"node {self.name!r} cannot gossip: {problem.reason}")

    def make_sender_header(self, incarnation: int) -> SenderHeader:
        """Return the sender header of this node's datagrams."""
        return SenderHeader(self.node_id, self.boot_number, incarnation, self.name, self.address)


def _bounds(low: float, high: float) -> dict[str, tuple[float, float]]:
    """Return the field metadata that holds a parameter's inclusive range."""
    return {"bounds": (low, high)}


@dataclass(frozen=True, slots=True)
class SwimParameters:
    """Protocol parameters, which must be the same on all nodes of a cluster.

    A member that dies is probed after 0.6 · `probe_period_s` on average, suspected 0.4 to 0.9 s
    later, and declared dead `suspicion_s` + 0.4 s after that: about 2.7 s at any cluster size.
    Where ICMP passes, a failed host is probed after 0.25 s (`members.echo_monitor`).
    These times are for a LAN; timeouts grow with the measured round trip (`observations`).

    Attributes:
        probe_period_s: One member is probed per period. Longer: slower detection, less traffic.
        probe_timeout_min_s: Minimum wait before indirect probes; the actual timeout follows the
            member's round-trip time. Too low: every pause of a busy host triggers them.
        probe_timeout_max_s: Maximum of that timeout, before scaling by local health.
        suspect_after_timeouts: A member is suspected after this many timeouts without a response.
        helpers: Members asked for an indirect probe. 0: a few lost datagrams cause a suspicion.
        parallel_probes: Members probed per period while several are suspect.
        witnesses: How many of a suspect's ring successors verify the suspicion immediately. Below 3
            a death waits for the long suspicion timeout.
        confirmations: Witnesses that must agree for the shortest suspicion timeout.
        suspicion_s: Shortest time that a suspect has to refute. Below 1 s a busy host is declared
            dead.
        suspicion_timeout_max_factor: Ratio of the longest suspicion timeout to the shortest. Nodes
            that are not witnesses always use the longest.
        verify_pings: Pings that a witness sends. Below 3 packet loss is mistaken for death.
        verify_ping_interval_s: Interval between those pings.
        final_pings: Final pings before a suspect is declared dead or stalled.
        final_ping_interval_s: Interval between those pings.
        recent_contact_window_s: A member that was heard directly within this time is not declared
            dead.
        tcp_probe_timeout_s: Timeout of the TCP connect probe.
        suspicion_timeout_if_refused_s: Suspicion timeout after two connections to the member were
            refused.
        mesh_silence_s: Shortest silence that counts as a failure if either end has a mesh address.
            Must exceed the restart of a NAT router.
        stalled_check_interval_s: Interval at which witnesses check a stalled member.
        stalled_until_dead_s: How long a member may be stalled before it is declared dead.
        local_health_score_max: Highest local health score; probe timeouts are multiplied by 1 +
            score.
        gossip_period_s: Interval at which queued updates are sent.
        gossip_fanout: Members that they are sent to; 0: updates only piggyback on probes.
        spread_factor: An update is sent `spread_factor` · ⌈log10(members + 1)⌉ times. Below 2 many
            updates are left to anti-entropy.
        join_period_s: Interval at which seeds are pinged until one responds.
        partition_heal_period_s: Interval at which one dead member and one absent seed are pinged;
            determines how soon a partition heals.
        sync_after_mismatch_s: How long digests may differ before a sync; allows for updates in
            flight.
        sync_period_s: Minimum interval between syncs that a node starts; bounds the traffic if
            views never converge.
        sync_period_while_busy_s: The same while updates are queued, since most arrive without a
            sync.
        pull_timeout_s: Timeout of a pull over TCP.
        departed_member_retention_s: Retention of members that are dead or have left.
        tombstone_retention_s: Retention of fact tombstones. Must exceed any usual partition, or
            deleted facts reappear briefly.
    """

    probe_period_s: float = field(default=1.0, metadata=_bounds(0.05, 60.0))
    probe_timeout_min_s: float = field(default=0.12, metadata=_bounds(0.01, 30.0))
    probe_timeout_max_s: float = field(default=0.5, metadata=_bounds(0.01, 30.0))
    suspect_after_timeouts: float = field(default=3.0, metadata=_bounds(1.5, 10.0))
    helpers: int = field(default=3, metadata=_bounds(0, 8))
    parallel_probes: int = field(default=4, metadata=_bounds(1, 16))
    witnesses: int = field(default=7, metadata=_bounds(1, 32))
    confirmations: int = field(default=3, metadata=_bounds(1, 8))
    suspicion_s: float = field(default=1.2, metadata=_bounds(0.1, 600.0))
    suspicion_timeout_max_factor: float = field(default=4.0, metadata=_bounds(1.0, 20.0))
    verify_pings: int = field(default=4, metadata=_bounds(1, 16))
    verify_ping_interval_s: float = field(default=0.15, metadata=_bounds(0.01, 10.0))
    final_pings: int = field(default=3, metadata=_bounds(0, 16))
    final_ping_interval_s: float = field(default=0.12, metadata=_bounds(0.01, 10.0))
    recent_contact_window_s: float = field(default=1.0, metadata=_bounds(0.0, 60.0))
    tcp_probe_timeout_s: float = field(default=0.5, metadata=_bounds(0.05, 10.0))
    suspicion_timeout_if_refused_s: float = field(default=0.6, metadata=_bounds(0.0, 60.0))
    mesh_silence_s: float = field(default=15.0, metadata=_bounds(0.0, 600.0))
    stalled_check_interval_s: float = field(default=1.0, metadata=_bounds(0.1, 60.0))
    stalled_until_dead_s: float = field(default=30.0, metadata=_bounds(1.0, 600.0))
    local_health_score_max: int = field(default=8, metadata=_bounds(0, 32))
    gossip_period_s: float = field(default=0.2, metadata=_bounds(0.02, 60.0))
    gossip_fanout: int = field(default=3, metadata=_bounds(0, 16))
    spread_factor: int = field(default=4, metadata=_bounds(1, 16))
    join_period_s: float = field(default=1.0, metadata=_bounds(0.05, 60.0))
    partition_heal_period_s: float = field(default=2.0, metadata=_bounds(0.1, 600.0))
    sync_after_mismatch_s: float = field(default=0.6, metadata=_bounds(0.0, 60.0))
    sync_period_s: float = field(default=0.5, metadata=_bounds(0.05, 60.0))
    sync_period_while_busy_s: float = field(default=2.0, metadata=_bounds(0.0, 60.0))
    pull_timeout_s: float = field(default=5.0, metadata=_bounds(0.1, 60.0))
    departed_member_retention_s: float = field(default=3_600.0, metadata=_bounds(1.0, 604_800.0))
    tombstone_retention_s: float = field(default=600.0, metadata=_bounds(1.0, 604_800.0))

    def __post_init__(self) -> None:
        """Check every bound.

        Raises:
            InvalidRequest: Naming the number and its bound.
        """
        for parameter in fields(self):
            name, (low, high) = parameter.name, parameter.metadata["bounds"]
            value = getattr(self, name)
            if not low <= value <= high:
                raise InvalidRequest(f"gossip {name} is {value:g}, allowed is {low:g} to {high:g}")
        if self.probe_timeout_min_s > self.probe_timeout_max_s:
            raise InvalidRequest(
                "gossip needs probe_timeout_min_s <= probe_timeout_max_s",
                hint=f"{self.probe_timeout_min_s:g}, {self.probe_timeout_max_s:g}",
            )
        if self.confirmations > self.witnesses:
            raise InvalidRequest(
                "gossip needs confirmations <= witnesses",
                hint=f"{self.confirmations}, {self.witnesses}",
            )
