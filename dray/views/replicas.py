"""Defines what the API says about replicated volumes."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views.backups import TransferProgress
from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "ListReplicatedVolumesResponse",
    "PromoteReplicaResponse",
    "Replica",
    "ReplicatedVolume",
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
    """

    header: ResponseHeader = NO_HEADER
    progress: TransferProgress | None = None
    volumes: tuple[str, ...] = ()
    previous_node: str = ""
    node: str = ""
    age_s: float = 0.0
    loss_max_s: float | None = None
