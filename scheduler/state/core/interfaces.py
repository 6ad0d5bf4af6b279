"""Declares the protocols through which the API reaches the leader's state and the nodes.

The leader's in-memory state comes from a `Leadership`; data that only a node has comes through a
relay from a `RelayBroker`. Both are implemented outside the API, and by fakes in its tests.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from dray.addresses import HostPort
from dray.cluster.backup_jobs import BackupReport, TunnelData
from dray.cluster.builds import BuildReport
from dray.cluster.node_messages import PullProgress, TaskLayer
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.replication import ReplicaCommand, ReplicaReport
from dray.cluster.transfers import TransferReport, TransferRoute
from dray.model import (
    Epoch,
    ServiceKey,
    SlotKey,
    StoreRevision,
    TaskUsage,
    WitnessEvidence,
)
from dray.names import NodeId, SchedulerId, TaskId
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import ObservedState, TaskIndex
from dray.scheduler.planning.wall_clock import ObservedAttempt
from dray.scheduler.state.core.traffic import TrafficRates
from dray.views import (
    ComposeReport,
    DataInventory,
    DirectoryReport,
    DnsAnswer,
    ExecInput,
    ExecOutput,
    ImageInfo,
    LogLines,
    LogNotice,
    MembersAnswer,
    Orphan,
    RoundStatus,
    ServiceScaling,
    StorageAnswer,
    StorageRemoved,
    Task,
)


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    """The current leader, as recorded in the leader key.

    Attributes:
        epoch: Its term.
        address: Where nodes and users reach it.
        node_id: Node id of its host; None: no node.
        since_unix_s: When it was elected.
        version: Its version of dray; empty: not known.
    """

    scheduler_id: SchedulerId
    epoch: Epoch
    address: HostPort
    node_id: NodeId | None = None
    since_unix_s: float = 0.0
    version: str = ""


@dataclass(frozen=True, slots=True)
class LeaderState:
    """An immutable view of the leader's in-memory state.

    Attributes:
        observed: Nodes' reports, and their conditions as the leader judges them.
        usage: Resource usage by task; an absent task is unknown.
        probe_evidence: Results of nodes' probes of one another.
        silent_nodes: Nodes that do not respond to their peers, but have no verdict yet.
        orphans: Containers without an assignment, by node.
        image_pulls: Images that are being pulled, by node.
        image_arrivals: How far nodes are with images that the leader has ordered, by node and
            project.
        condition_reasons: One sentence on each node's condition.
        pending_reasons: Why slots have no task, from the last round.
        planning_notes: Why the last round postponed or skipped something, by subject: "shop/web".
        earlier_attempts: Earlier attempts of tasks, newest first.
        last_round: The last round; None: none yet.
        planned_revision: The store revision that the last plan was made from; None: none yet.
        problems: Projects and nodes that are skipped because of errors: one sentence each.
        tasks: The assigned tasks that the last plan was made from; None: none yet. Never updated.
        scaling: The autoscaling state of services.
        traffic: The requests that the ingress proxies served in the last minute.
        replaced_tasks: The tasks most recently replaced in this term, by service, newest first.
    """

    observed: ObservedState
    usage: Mapping[TaskId, TaskUsage] = field(default_factory=dict)
    probe_evidence: tuple[WitnessEvidence, ...] = ()
    orphans: Mapping[NodeId, tuple[Orphan, ...]] = field(default_factory=dict)
    image_pulls: Mapping[NodeId, tuple[PullProgress, ...]] = field(default_factory=dict)
    condition_reasons: Mapping[NodeId, str] = field(default_factory=dict)
    pending_reasons: Mapping[SlotKey, Reason] = field(default_factory=dict)
    planning_notes: Mapping[str, tuple[Reason, ...]] = field(default_factory=dict)
    earlier_attempts: Mapping[TaskId, tuple[ObservedAttempt, ...]] = field(default_factory=dict)
    last_round: RoundStatus | None = None
    planned_revision: StoreRevision | None = None
    problems: tuple[str, ...] = ()
    tasks: TaskIndex | None = None
    scaling: Mapping[ServiceKey, ServiceScaling] = field(default_factory=dict)
    silent_nodes: frozenset[NodeId] = frozenset()
    traffic: TrafficRates = field(default_factory=TrafficRates)
    image_arrivals: Mapping[tuple[NodeId, str], str] = field(default_factory=dict)
    replaced_tasks: Mapping[ServiceKey, tuple[Task, ...]] = field(default_factory=dict)


class Leadership(Protocol):
    """Provides the current leader, and its in-memory state if it is this scheduler."""

    def leader(self) -> LeaderInfo | None:
        """Return the leader; None if there is none, as far as this scheduler knows."""
        ...

    def leader_state(self) -> LeaderState | None:
        """Return the leader's in-memory state; None if this scheduler does not lead."""
        ...

    async def wait_for_state_change(self, after: LeaderState | None) -> LeaderState | None:
        """Return `leader_state()` once it is not `after`; None if leadership is lost."""
        ...

    async def remove_orphans(self, node_id: NodeId, task_ids: tuple[TaskId, ...]) -> None:
        """Tell a node to remove orphaned containers.

        Raises:
            NotLeader: Another scheduler leads.
            Unavailable: The node has no stream.
        """
        ...


# --- relays ---

RelayInput: TypeAlias = ExecInput | ReplicaCommand | TransferRoute | bytes
"""What goes to the node: input of a command, or a piece of a tar archive or a connection."""

RelayOutput: TypeAlias = (
    LogLines
    | LogNotice
    | ExecOutput
    | MembersAnswer
    | ComposeReport
    | DataInventory
    | TaskLayer
    | DirectoryReport
    | DnsAnswer
    | ImageInfo
    | PullProgress
    | StorageAnswer
    | StorageRemoved
    | BackupReport
    | BuildReport
    | TunnelData
    | ReplicaReport
    | TransferReport
    | bytes
)
"""What comes from the node; bytes are a piece of a tar archive, or of a connection."""


class Relay(Protocol):
    """One streaming call of a user, relayed to a node."""

    def output(self) -> AsyncIterator[RelayOutput]:
        """Yield what the node sends, until its end. For one reader.

        Raises:
            DrayError: The node said that it failed, and why.
            Unavailable: The node or the way to it was lost: what came is not whole.
        """
        ...

    async def send(self, message: RelayInput) -> None:
        """Send something to the node; waits while the node does not read.

        Raises:
            Unavailable: The relay has ended.
        """
        ...

    async def end_input(self) -> None:
        """Tell the node that the archive is complete. Nothing is sent after it."""
        ...

    @property
    def copied_bytes(self) -> int:
        """Bytes of content that a copy moved; 0 until its end was read."""
        ...


class RelayBroker(Protocol):
    """Opens relays to nodes; only the leader can."""

    def open(self, node_id: NodeId, request: OpenRelay) -> AbstractAsyncContextManager[Relay]:
        """Ask a node for a relay and wait for it: up to 30 s while the node is ready, else 5 s.

        The request says what for; its `relay_id` is set here. A `TaskTarget` in it names a task by
        id.

        Leaving the context ends the relay: the node ends what it did for it.

        Raises:
            NotLeader: Another scheduler leads.
            Unavailable: The node has no stream, or did not open the relay in time.
            ResourceExhausted: Too many relays are open.
        """
        ...
