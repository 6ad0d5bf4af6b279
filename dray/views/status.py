"""Defines API responses about cluster status: the leader, schedulers, etcd and node counts."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.addresses import HostPort
from dray.model import ClusterRecord, Epoch, NetworkEncryption, NodeCondition
from dray.names import NodeId, SchedulerId
from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.ingress import CertificateStatus
from dray.views.slots import SlotStateCount
from dray.views.upgrades import Upgrade

__all__ = [
    "ConditionCount",
    "EngineAccess",
    "EtcdStatus",
    "GetClusterInfoResponse",
    "GetStatusResponse",
    "LeaderStatus",
    "RotateGossipKeyResponse",
    "RoundStatus",
    "SchedulerStatus",
    "SetNetworkEncryptionResponse",
    "UpdateClusterResponse",
]


@dataclass(frozen=True, slots=True)
class ConditionCount:
    """How many nodes are in a condition."""

    condition: NodeCondition
    count: int = 0


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The current leader.

    Attributes:
        scheduler_id: Its id.
        epoch: Its term.
        address: Where nodes and users reach it; None: it did not say.
        node_id: Node id of its host; None: not a node.
        since_unix_s: When it was elected.
    """

    scheduler_id: SchedulerId
    epoch: Epoch
    address: HostPort | None = None
    node_id: NodeId | None = None
    since_unix_s: float = 0.0


@dataclass(frozen=True, slots=True)
class SchedulerStatus:
    """One scheduler: its id, where it is reached, its version, whether it leads."""

    scheduler_id: SchedulerId
    address: HostPort | None = None
    version: str = ""
    is_leader: bool = False


@dataclass(frozen=True, slots=True)
class EtcdStatus:
    """One server of etcd.

    Attributes:
        endpoint: Its address, as the scheduler was given it.
        is_healthy: It answered in time, knows a leader and has no alarm.
        is_leader: It is etcd's own leader.
        version: Its version; empty: it did not answer.
        db_size_bytes: Size of its database.
        db_size_in_use_bytes: The part of it in use.
        db_quota_bytes: Its space quota; 0: not known.
        problems: What is wrong, one sentence each, with the next step.
    """

    endpoint: str
    is_healthy: bool = False
    is_leader: bool = False
    version: str = ""
    db_size_bytes: int = 0
    db_size_in_use_bytes: int = 0
    db_quota_bytes: int = 0
    problems: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RoundStatus:
    """One scheduling round of the leader.

    Attributes:
        unix_s: When it ended.
        duration_s: How long it took.
        created: Tasks created.
        stopped: Tasks stopped.
        moved: Slots moved.
        unplaced: Slots that fit on no node.
        conflicts: Conflicts at the commit: other writers were first, and it was planned again.
        reason: What triggered it.
    """

    unix_s: float = 0.0
    duration_s: float = 0.0
    created: int = 0
    stopped: int = 0
    moved: int = 0
    unplaced: int = 0
    conflicts: int = 0
    reason: str = ""


class EngineAccess(enum.Enum):
    """A caller's access to the Docker Engine behind a Docker API socket, in ascending order."""

    NONE = 1
    """Nothing."""
    READ = 2
    """Metadata and logs, but no contents of files."""
    FULL = 3
    """Everything."""


@dataclass(frozen=True, slots=True)
class GetClusterInfoResponse:
    """The cluster's record, the responding scheduler's version, and facts about the caller."""

    header: ResponseHeader = NO_HEADER
    cluster: ClusterRecord | None = None
    version: str = ""
    wire_minor: int = 0
    engine_access: EngineAccess | None = None
    caller_address: str = ""


@dataclass(frozen=True, slots=True)
class UpdateClusterResponse:
    """The cluster's record after a change of its settings."""

    header: ResponseHeader = NO_HEADER
    cluster: ClusterRecord | None = None


@dataclass(frozen=True, slots=True)
class GetStatusResponse:
    """The status of the cluster.

    Attributes:
        header: The response header.
        leader: None: there is none.
        schedulers: Those that the leader or the store knows, at most 16.
        etcd: The servers of etcd, at most 16.
        nodes: Number of nodes in each condition that occurs; all UNKNOWN without a leader.
        slots: Number of slots in each state that occurs.
        last_round: The leader's; None: none was made yet, or there is no leader.
        orphans: Containers on all nodes that belong to no assignment.
        problems: Projects, nodes and stored records that the leader skips because it cannot process
            them, one sentence each.
        certificate_warnings: Ingress certificates that cannot be obtained, expire soon or have
            expired; at most 100, the earliest expiry first.
        upgrade: The latest upgrade, if it is running or something in it has failed.
    """

    header: ResponseHeader = NO_HEADER
    leader: LeaderStatus | None = None
    schedulers: tuple[SchedulerStatus, ...] = ()
    etcd: tuple[EtcdStatus, ...] = ()
    nodes: tuple[ConditionCount, ...] = ()
    slots: tuple[SlotStateCount, ...] = ()
    last_round: RoundStatus | None = None
    orphans: int = 0
    problems: tuple[str, ...] = ()
    certificate_warnings: tuple[CertificateStatus, ...] = ()
    upgrade: Upgrade | None = None


@dataclass(frozen=True, slots=True)
class RotateGossipKeyResponse:
    """The keys of gossip afterwards: the new one's number, and all that nodes accept."""

    header: ResponseHeader = NO_HEADER
    key_id: int = 0
    key_ids: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SetNetworkEncryptionResponse:
    """The state of the network's encryption when the change has begun, or none was needed."""

    header: ResponseHeader = NO_HEADER
    encryption: NetworkEncryption | None = None
