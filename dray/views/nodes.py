"""Defines API responses about nodes, gossip membership and rebalancing."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.addresses import HostPort
from dray.model import (
    AttemptReport,
    Fault,
    MemberState,
    NodeCapacity,
    NodeCondition,
    NodeInfo,
    NodePaths,
    NodeRecord,
    NodeUsage,
    ReachKind,
    RebalanceMode,
    SlotKey,
    WitnessEvidence,
)
from dray.names import NodeId, RequestId, TaskId
from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.projects import PlannedAction

__all__ = [
    "GetNodeResponse",
    "GetRebalancingResponse",
    "GossipMember",
    "ListMembersResponse",
    "ListNodesResponse",
    "MembersAnswer",
    "Node",
    "Orphan",
    "PlanRebalanceResponse",
    "RebalanceGoal",
    "RebalanceRun",
    "RebalanceSettings",
    "RemoveNodeResponse",
    "RemoveOrphansResponse",
    "UpdateNodeResponse",
    "UpdateRebalancingResponse",
]


@dataclass(frozen=True, slots=True)
class Node:
    """A node's record and status.

    Attributes:
        record: Its registry entry.
        condition: The leader's assessment of it; UNKNOWN without a leader.
        condition_since_unix_s: Since when.
        condition_reason: Why, one sentence.
        faults: Further problems.
        info: The description that it sent when it connected; None: unknown.
        usage: Its resource usage; None: unknown.
        reserved: Resources reserved by its tasks.
        tasks: Number of its tasks.
        revision: Revision of the registry entry, for `if_revision`.
        paths: How it reaches the other nodes; None: it has no mesh address, or it is unknown.
    """

    record: NodeRecord
    condition: NodeCondition
    condition_since_unix_s: float = 0.0
    condition_reason: str = ""
    faults: tuple[Fault, ...] = ()
    info: NodeInfo | None = None
    usage: NodeUsage | None = None
    reserved: NodeCapacity | None = None
    tasks: int = 0
    revision: int = 0
    paths: NodePaths | None = None


@dataclass(frozen=True, slots=True)
class Orphan:
    """A container that belongs to no assignment: its task, slot and newest attempt."""

    task_id: TaskId
    slot: SlotKey | None = None
    attempt: AttemptReport | None = None


@dataclass(frozen=True, slots=True)
class GetNodeResponse:
    """One node.

    Attributes:
        header: The response header.
        node: The node.
        orphans: Its orphaned containers.
        evidence: The results of other nodes' probes of it.
        replicated_volumes: Those that a drain has yet to move off it, as PROJECT/KEY.
    """

    header: ResponseHeader = NO_HEADER
    node: Node | None = None
    orphans: tuple[Orphan, ...] = ()
    evidence: tuple[WitnessEvidence, ...] = ()
    replicated_volumes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ListNodesResponse:
    """Nodes by name."""

    header: ResponseHeader = NO_HEADER
    nodes: tuple[Node, ...] = ()
    next_page_token: str = ""


@dataclass(frozen=True, slots=True)
class UpdateNodeResponse:
    """The node afterwards; with `dry_run` what the leader would do."""

    header: ResponseHeader = NO_HEADER
    node: Node | None = None
    actions: tuple[PlannedAction, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveNodeResponse:
    """The slots that move to other nodes."""

    header: ResponseHeader = NO_HEADER
    moved: tuple[SlotKey, ...] = ()


@dataclass(frozen=True, slots=True)
class RemoveOrphansResponse:
    """The orphaned containers that are being removed."""

    header: ResponseHeader = NO_HEADER
    orphans: tuple[Orphan, ...] = ()


@dataclass(frozen=True, slots=True)
class GossipMember:
    """One member of gossip as one node sees it; `Member` in the contract.

    Attributes:
        node_id: Its id.
        name: Its name; empty: not known.
        address: Where it is.
        life: The boot number of its daemon.
        incarnation: Its incarnation.
        state: Its membership state.
        seen: What the node's own probes found last; None: it has not probed it yet.
        last_contact_s: Age of the last direct contact; None: none since the daemon started.
        heard: Its state as reported by others; None: no report.
        heard_from: The reporter; None: the member itself.
        rtt_s: Median round-trip time of the last probes; None: none answered.
        flaps: How often it was declared dead and came back since this node's daemon started.
        since_s: How long its state has been the same.
    """

    node_id: NodeId
    name: str = ""
    address: HostPort | None = None
    life: int = 0
    incarnation: int = 0
    state: MemberState = MemberState.ALIVE
    seen: ReachKind | None = None
    last_contact_s: float | None = None
    heard: MemberState | None = None
    heard_from: NodeId | None = None
    rtt_s: float | None = None
    flaps: int = 0
    since_s: float = 0.0


@dataclass(frozen=True, slots=True)
class MembersAnswer:
    """A node's gossip member list, at most 1,000 members per message."""

    members: tuple[GossipMember, ...] = ()


@dataclass(frozen=True, slots=True)
class ListMembersResponse:
    """A node's view of gossip: all members, by name."""

    header: ResponseHeader = NO_HEADER
    members: tuple[GossipMember, ...] = ()


class RebalanceGoal(enum.Enum):
    """The goal of rebalancing."""

    EVEN = 1
    """Balance the load across nodes."""
    COMPACT = 2
    """Empty as many nodes as possible."""


@dataclass(frozen=True, slots=True)
class PlanRebalanceResponse:
    """Moves, each valid after those before it, and names of the nodes that they empty."""

    header: ResponseHeader = NO_HEADER
    moves: tuple[PlannedAction, ...] = ()
    freed_nodes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RebalanceSettings:
    """The settings of automatic rebalancing.

    Attributes:
        mode: The default for services that set none.
        goal: What it aims at.
        from_minute: Start of the daily window, in minutes after midnight UTC; rebalancing also runs
            whenever the window opens. Equal to `until_minute`: at any time, but only for nodes that
            joined or returned.
        until_minute: Its end, 0 to 1,439.
    """

    mode: RebalanceMode = RebalanceMode.SUGGEST
    goal: RebalanceGoal = RebalanceGoal.EVEN
    from_minute: int = 0
    until_minute: int = 0


@dataclass(frozen=True, slots=True)
class RebalanceRun:
    """One rebalancing operation, requested by a user or started automatically.

    Attributes:
        run_id: Its id.
        goal: What it aims at.
        reason: Why it began, for display.
        by: The user who asked for it; empty: the cluster itself, or unknown.
        started_unix_s: When it began.
        ended_unix_s: When it ended; 0: it goes on.
        moved: Tasks that have moved.
        failed: Tasks that stayed where they were, since their successor did not run.
        moves: Moves in progress.
    """

    run_id: RequestId
    goal: RebalanceGoal
    reason: str = ""
    by: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    moved: int = 0
    failed: int = 0
    moves: tuple[PlannedAction, ...] = ()


@dataclass(frozen=True, slots=True)
class GetRebalancingResponse:
    """The automatic rebalancing settings, and the latest operation, if any."""

    header: ResponseHeader = NO_HEADER
    settings: RebalanceSettings = RebalanceSettings()
    run: RebalanceRun | None = None


@dataclass(frozen=True, slots=True)
class UpdateRebalancingResponse:
    """The new settings, and the id of the operation that was started, if any."""

    header: ResponseHeader = NO_HEADER
    settings: RebalanceSettings = RebalanceSettings()
    run_id: RequestId | None = None
