"""Defines what the API says about replicated volumes, and about operations on volumes."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views.backups import TransferProgress
from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.projects import ServiceChange

__all__ = [
    "CancelVolumeOperationResponse",
    "ForkVolumeResponse",
    "ListReplicatedVolumesResponse",
    "PromoteReplicaResponse",
    "Replica",
    "ReplicatedVolume",
    "RevertProjectDataResponse",
    "SnapshotProjectResponse",
    "TransferVolumeResponse",
]


@dataclass(frozen=True, slots=True)
class Replica:
    """A node that receives a volume's snapshots.

    Attributes:
        node: Its name.
        age_s: Age of its newest snapshot. None: it has none, or the leader has not heard of one.
    """

    node: str = ""
    age_s: float | None = None


@dataclass(frozen=True, slots=True)
class ReplicatedVolume:
    """A volume with `x-dray.copies`, or one that is being converted back.

    Attributes:
        project: Its project.
        volume: Its key in the Compose file.
        name: Docker's name of it.
        node: The node with the copy that is in use.
        copies: How many copies it should have, including that one.
        replicas: The others.
        is_failover_armed: It would fail over by itself if its node were lost now.
        activity: What is being done with it, apart from the regular snapshots; empty: nothing.
        problem: Why it is less protected than it should be; empty: it is not.
        failover_obstacle: Why it would not fail over now, even if only for a moment; empty: it
            would, or its services have no `volume_loss`.
    """

    project: str = ""
    volume: str = ""
    name: str = ""
    node: str = ""
    copies: int = 0
    replicas: tuple[Replica, ...] = ()
    is_failover_armed: bool = False
    activity: str = ""
    problem: str = ""
    failover_obstacle: str = ""


@dataclass(frozen=True, slots=True)
class ListReplicatedVolumesResponse:
    """The replicated volumes.

    Attributes:
        volumes: Sorted by project and name.
    """

    header: ResponseHeader = NO_HEADER
    volumes: tuple[ReplicatedVolume, ...] = ()


@dataclass(frozen=True, slots=True)
class PromoteReplicaResponse:
    """Progress, or the result.

    Attributes:
        progress: None: this is the result; of a dry run, the plan.
        volumes: The volumes, as PROJECT/KEY.
        previous_node: Name of the node that had the copy in use.
        node: Name of the node that has it now.
        age_s: Of a recovery: the age of the replica.
        loss_max_s: Of a recovery: at most this many seconds of writes are lost. None: the previous
            node may still be writing.
        services: The project's services that start on that node.
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    volumes: tuple[str, ...] = ()
    previous_node: str = ""
    node: str = ""
    age_s: float = 0.0
    loss_max_s: float | None = None
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ForkVolumeResponse:
    """The result of a fork; of a dry run, the plan.

    Attributes:
        node: Name of the node with the source and the fork.
        previous_node: Name of the node that had the destination's data; empty: none is recorded.
        kept_volumes: The volumes in which replaced data is kept, as PROJECT/KEY.
    """

    header: ResponseHeader = NO_HEADER
    node: str = ""
    previous_node: str = ""
    kept_volumes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotProjectResponse:
    """The snapshot of a project's replicated volumes, or why there is none.

    Attributes:
        snapshot_id: Its id; empty: none was taken.
        problem: Why it failed; empty: it did not.
    """

    header: ResponseHeader = NO_HEADER
    snapshot_id: str = ""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class RevertProjectDataResponse:
    """Sent when a revert is stored, and again when the data is in place. A dry run sends one.

    Attributes:
        revision: The project's revision afterwards.
        services: The services that the apply had changed, by name.
        kept_secrets: Keys of the project's secrets, which keep their current values.
        snapshot_id: The snapshot.
        age_s: Its age.
        volumes: The volumes that return to it, as PROJECT/KEY.
        unchanged_volumes: The volumes and writable bind mounts that are not replicated.
        kept_volumes: The volumes in which replaced data is kept, as PROJECT/KEY.
        is_finished: The volumes have the snapshot's data.
    """

    header: ResponseHeader = NO_HEADER
    revision: int = 0
    services: tuple[ServiceChange, ...] = ()
    kept_secrets: tuple[str, ...] = ()
    snapshot_id: str = ""
    age_s: float = 0.0
    volumes: tuple[str, ...] = ()
    unchanged_volumes: tuple[str, ...] = ()
    kept_volumes: tuple[str, ...] = ()
    is_finished: bool = False


@dataclass(frozen=True, slots=True)
class TransferVolumeResponse:
    """The progress of a move; without `progress`, its result."""

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None


@dataclass(frozen=True, slots=True)
class CancelVolumeOperationResponse:
    """An operation that has ended.

    Attributes:
        header: A warning says what state the volume is in.
        kind: What it was, such as "restore".
        has_succeeded: It had succeeded before it could be cancelled.
    """

    header: ResponseHeader = NO_HEADER
    kind: str = ""
    has_succeeded: bool = False
