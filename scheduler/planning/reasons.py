"""Defines why the planner waits or refuses, as values; `reason_text` turns them into sentences.

Decisions read a reason's type and fields, never its text. Nodes, volumes and members appear under
the names that users know.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TypeAlias

from dray.model import ServiceKey, SlotKey
from dray.scheduler.planning.placement.result import RefusalReason


class Awaited(enum.Enum):
    """What a dependency has yet to reach."""

    START = enum.auto()
    HEALTH = enum.auto()
    HEALTH_WITHOUT_CHECK = enum.auto()
    OTHER_REPLICAS = enum.auto()
    COMPLETION = enum.auto()
    RESTART = enum.auto()
    UPDATE = enum.auto()
    FAILED_UPDATE = enum.auto()


@dataclass(frozen=True, slots=True)
class DependencyWait:
    """A start or an update waits for `service`; `via` declares an indirect dependency."""

    service: str
    awaited: Awaited
    via: str = ""


# ---- waits for another replica or member, which no new node would help


@dataclass(frozen=True, slots=True)
class VisitorsLeaving:
    """A task listens on a node that must first be withdrawn from the entry nodes."""

    node: str


@dataclass(frozen=True, slots=True)
class ReplicasDown:
    """Other replicas use up the disruption budget."""

    service: str
    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RestartPending:
    """A replica has its turn in a restart, and does not serve yet."""

    service: str
    slot: int


@dataclass(frozen=True, slots=True)
class PrimaryUnknown:
    """The role of a member is being checked."""

    set_name: str


@dataclass(frozen=True, slots=True)
class PrimaryGoesLast:
    """Other members are yet to be replaced."""

    set_name: str


@dataclass(frozen=True, slots=True)
class SurplusMembers:
    """Members that were scaled away still run."""

    set_name: str
    members: str


@dataclass(frozen=True, slots=True)
class MemberDrained:
    """A member is on a drained node, which may reboot."""

    set_name: str
    member: str
    node: str


@dataclass(frozen=True, slots=True)
class MembersChanging:
    """Other members are being replaced."""

    set_name: str
    members: str


@dataclass(frozen=True, slots=True)
class MembersUnproven:
    """Other members serve, but not for long enough."""

    set_name: str
    members: str


@dataclass(frozen=True, slots=True)
class MembersDown:
    """Other members are down; a user has stopped the service `stopped`."""

    set_name: str
    members: str
    stopped: ServiceKey | None
    is_presumed: bool


BudgetWait: TypeAlias = (
    ReplicasDown
    | RestartPending
    | VisitorsLeaving
    | PrimaryUnknown
    | PrimaryGoesLast
    | SurplusMembers
    | MemberDrained
    | MembersChanging
    | MembersUnproven
    | MembersDown
)


# ---- nodes and their capacity


@dataclass(frozen=True, slots=True)
class NoSuitableNode:
    """Placement has found no node; without an explanation, `refusals` counts nodes by cause."""

    explanation: str
    refusals: tuple[tuple[int, RefusalReason], ...] = ()


@dataclass(frozen=True, slots=True)
class MemoryShortage:
    """A node is out of memory, and its tasks fit nowhere else."""

    node: str
    missing_bytes: int


@dataclass(frozen=True, slots=True)
class TooManyReplicas:
    """More replicas are wanted than the empty cluster could hold."""

    untried: int
    wanted: int


@dataclass(frozen=True, slots=True)
class FailoverDelay:
    """A node is down, and the service still waits for its return."""

    node: str
    due_unix_s: float


@dataclass(frozen=True, slots=True)
class OutcomeUnknown:
    """A task that must not be repeated may have run, or still run, on a node that is down."""

    service: str
    node: str


@dataclass(frozen=True, slots=True)
class RunsToItsEnd:
    """A task that must not be repeated stays on a drained node until it has ended.

    Attributes:
        service: The name with which a user can restart it; empty: it is a run of a job.
    """

    service: str


@dataclass(frozen=True, slots=True)
class HostStillResponds:
    """A node is down but its host runs, so the service stays there with its project's data."""

    node: str


@dataclass(frozen=True, slots=True)
class SingletonLease:
    """An unreachable node may still run a singleton."""

    node: str
    until_unix_s: float


@dataclass(frozen=True, slots=True)
class DrainOverBudget:
    """Tasks wait for their turn to leave drained nodes."""

    count: int


@dataclass(frozen=True, slots=True)
class ReplacementStarting:
    """The replacement of a lost task is starting on a node that it must leave."""

    service: str
    slot: int
    node: str


@dataclass(frozen=True, slots=True)
class KeptContainerWaits:
    """The node with a slot's stopped container is not ready, and not known to be down."""

    node: str


@dataclass(frozen=True, slots=True)
class HostTieBroken:
    """A service that is reached through the host runs on another node."""

    service: str
    medium: str
    node: str


NodeReason: TypeAlias = (
    NoSuitableNode
    | MemoryShortage
    | TooManyReplicas
    | FailoverDelay
    | OutcomeUnknown
    | RunsToItsEnd
    | HostStillResponds
    | SingletonLease
    | DrainOverBudget
    | ReplacementStarting
    | KeptContainerWaits
    | HostTieBroken
)


# ---- updates and scaling


@dataclass(frozen=True, slots=True)
class ImagePending:
    """A successor's node has not confirmed its image; without `failure`, it is pulling."""

    node: str
    failure: str
    progress: str = ""


@dataclass(frozen=True, slots=True)
class ConfirmationPending:
    """A node with new tasks is late to respond."""

    node: str


@dataclass(frozen=True, slots=True)
class StopFirstRequired:
    """Old and new tasks must not overlap."""

    cause: str


@dataclass(frozen=True, slots=True)
class OverlapDoesNotFit:
    """Placement has refused a new task beside the old one."""

    refusal: RefusalReason


@dataclass(frozen=True, slots=True)
class UpdatePaused:
    """An update has stopped, with the stored message of its rollout."""

    cause: str


@dataclass(frozen=True, slots=True)
class RevisionUnproven:
    """Tasks of a global service outlast an update that excludes their nodes."""

    count: int
    revision: int


@dataclass(frozen=True, slots=True)
class SurplusKept:
    """A scale-down keeps tasks while remaining replicas do not serve."""

    count: int


UpdateReason: TypeAlias = (
    ImagePending
    | ConfirmationPending
    | StopFirstRequired
    | OverlapDoesNotFit
    | UpdatePaused
    | RevisionUnproven
    | SurplusKept
)


# ---- volumes and their writers


class Absence(enum.Enum):
    """Why the data of a volume is out of reach."""

    COPY_REMOVED = enum.auto()
    NODE_REMOVED = enum.auto()
    NODE_DOWN = enum.auto()
    DAEMON_DOWN = enum.auto()


@dataclass(frozen=True, slots=True)
class AbsentVolume:
    """A volume that is out of reach, and its last node."""

    name: str
    node: str
    absence: Absence

    @property
    def may_return(self) -> bool:
        """Whether the data is back once its node is."""
        return self.absence in (Absence.NODE_DOWN, Absence.DAEMON_DOWN)


@dataclass(frozen=True, slots=True)
class VolumeLost:
    """A volume's node is down or removed.

    Attributes:
        holders: The nodes with replicas.
        problem: The stored reason why none of them takes over.
        starts_empty_after_s: The grace period, if the service accepts the loss.
        refusing_service: One that shares the volume, and does not accept it.
        has_rejoined: A new node of the same name has a copy.
        fails_over_after_s: The least downtime before a replica takes over; None: none is due to.
        may_have_backup: A backup has or may have begun, so it may be complete without a report.
    """

    service: str
    volume: AbsentVolume
    holders: tuple[str, ...]
    problem: str
    starts_empty_after_s: float | None
    refusing_service: str
    has_backup: bool
    has_rejoined: bool
    fails_over_after_s: float | None = None
    may_have_backup: bool = False


@dataclass(frozen=True, slots=True)
class CannotStartEmpty:
    """No node can replace a lost volume by an empty one; `stale_node` has an old copy."""

    service: str
    volume: AbsentVolume
    stale_node: str
    is_bind_mount: bool


@dataclass(frozen=True, slots=True)
class VolumesNeedRecovery:
    """Slots have no node because their volumes are lost."""

    losses: tuple[Reason, ...]


@dataclass(frozen=True, slots=True)
class VolumeReverting:
    """A volume is being reverted to a snapshot."""

    volume: str


@dataclass(frozen=True, slots=True)
class VolumeHeld:
    """An operation keeps the users of a volume stopped."""

    volume: str
    step: str


@dataclass(frozen=True, slots=True)
class VolumeCannotMove:
    """A stored problem keeps a pooled volume on a drained node."""

    volume: str
    problem: str


@dataclass(frozen=True, slots=True)
class VolumeBlocksDrain:
    """A plain volume keeps its service on a drained node."""

    service: str
    volume: str
    node: str


@dataclass(frozen=True, slots=True)
class DataSplit:
    """The volumes of a task are on different nodes: (volume, node) pairs."""

    locations: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class ReplicaDataSplit:
    """A replica's own data is not on the node with the shared data."""

    slot: int
    node: str
    shared_node: str


@dataclass(frozen=True, slots=True)
class AnonymousVolumeStays:
    """On another node, a task would start without the files of its anonymous volume."""

    path: str
    service: str


@dataclass(frozen=True, slots=True)
class ChangedFilesStay:
    """Rebalancing would replace a container that has changed these files; none: it may have."""

    paths: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AnonymousDatabaseLost:
    """A task waits for the node that has its database, in an anonymous volume or a container."""

    path: str
    node: str
    is_in_container: bool = False


@dataclass(frozen=True, slots=True)
class LayerDatabaseStays:
    """A move would delete the database that a task has in its container, at this path."""

    path: str


@dataclass(frozen=True, slots=True)
class LayerUnknown:
    """A node has not confirmed that a container holds no database; `problem` may say why."""

    node: str
    problem: str = ""


@dataclass(frozen=True, slots=True)
class NetworkMountMissing:
    """No other node has mounted the network file system with the data."""


@dataclass(frozen=True, slots=True)
class ShareInUse:
    """A node is down, and its task may still write to data that other nodes reach too."""

    node: str
    data: str


@dataclass(frozen=True, slots=True)
class PredecessorWrites:
    """A task that hands over a volume or a host path has not exited."""

    writer: SlotKey
    node: str
    data: str


@dataclass(frozen=True, slots=True)
class SecondServerRefused:
    """Autoscaling would start a second database server on the same data."""

    writer: SlotKey
    data: str


DataReason: TypeAlias = (
    VolumeLost
    | CannotStartEmpty
    | VolumesNeedRecovery
    | VolumeReverting
    | VolumeHeld
    | VolumeCannotMove
    | VolumeBlocksDrain
    | DataSplit
    | ReplicaDataSplit
    | NetworkMountMissing
    | LayerDatabaseStays
    | LayerUnknown
    | AnonymousVolumeStays
    | ChangedFilesStay
    | AnonymousDatabaseLost
    | ShareInUse
    | PredecessorWrites
    | SecondServerRefused
)


# ---- stored records and whole projects


@dataclass(frozen=True, slots=True)
class RecordUnreadable:
    """A record of a project is damaged; `is_about_service`: the note is for one service."""

    key: str
    is_about_service: bool = False


@dataclass(frozen=True, slots=True)
class ComposeStillRuns:
    """The project is taken over, and its containers of `docker compose` may still run."""

    node: str


@dataclass(frozen=True, slots=True)
class AssignmentUnreadable:
    """The stored assignment of a node is damaged."""

    node: str


@dataclass(frozen=True, slots=True)
class ScheduleInvalid:
    """This leader cannot evaluate the schedule of a job."""

    error: str


@dataclass(frozen=True, slots=True)
class ProjectFailing:
    """Rounds fail for the project of a service."""

    failure: str


@dataclass(frozen=True, slots=True)
class VolumesBeingDeleted:
    """A removed project waits for nodes to delete its volumes."""

    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class VolumesBeingReleased:
    """A removed project waits for nodes to release its volumes."""

    nodes: tuple[str, ...]


ProjectReason: TypeAlias = (
    RecordUnreadable
    | AssignmentUnreadable
    | ComposeStillRuns
    | ScheduleInvalid
    | ProjectFailing
    | VolumesBeingDeleted
    | VolumesBeingReleased
)

Reason: TypeAlias = (
    DependencyWait | BudgetWait | NodeReason | UpdateReason | DataReason | ProjectReason
)


def needs_volume_recovery(reason: Reason) -> bool:
    """Return whether a reason is a lost volume that a user can recover or give up."""
    if isinstance(reason, CannotStartEmpty):
        return bool(reason.stale_node)
    return isinstance(reason, VolumeLost | AnonymousDatabaseLost)
