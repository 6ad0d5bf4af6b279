"""Defines what a round can need a node to confirm, and the result of each kind of check."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from dray.cluster.node_messages import TaskLayer
from dray.model import (
    MountKind,
    PublishedPort,
    ServerDirectory,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
)
from dray.names import NodeId, TaskId
from dray.scheduler.store.core.planner_time import PlannerTime


class StartNeeds(NamedTuple):
    """What a node must have before a task of a revision can start there.

    Attributes:
        image_names: The image, under any of these.
        trees: The digests of the read-only local directories.
        mirrors: The read-only directories of servers.
    """

    image_names: tuple[str, ...]
    platform: str
    ports: tuple[PublishedPort, ...]
    trees: tuple[str, ...]
    mirrors: tuple[ServerDirectory, ...]


def list_start_needs(record: ServiceRecord) -> StartNeeds:
    """Return a revision's needs. A node that has confirmed equal ones need not be asked again."""
    mounts = record.spec.task.container.mounts
    mirrors = tuple(mount.server_directory for mount in mounts if mount.server_directory)
    trees = tuple(
        mount.files_digest
        for mount in mounts
        if mount.files_digest and mount.kind is MountKind.TMPFS and not mount.server_directory
    )
    platform = record.spec.task.container.image.platform
    return StartNeeds(record.local_image_names, platform, record.spec.ports, trees, mirrors)


class ImageNeed(NamedTuple):
    """The `StartNeeds` of a revision, on the node that is about to get one of its tasks."""

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId


@dataclass(frozen=True, slots=True)
class ImageCheck:
    """Whether a node has a revision's `StartNeeds`.

    Attributes:
        failure: Why it lacks one, as the text after its name; empty: it has them all.
        is_final: Waiting cannot help.
        is_local: The cause is on this node, so another one may do better.
    """

    failure: str = ""
    is_final: bool = False
    is_local: bool = False


@dataclass(frozen=True, slots=True)
class ImageProgress:
    """How far a node is with an image that it still lacks, as the text after its name."""

    text: str


class ResponseNeed(NamedTuple):
    """A response after a time, which shows that the node would have reported an earlier exit."""

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId
    after_unix_s: PlannerTime


class ResponseCheck(enum.Enum):
    """Whether a node's daemon and engine have responded; no result: it has just been asked."""

    RESPONDED = enum.auto()
    SILENT = enum.auto()


class RoleNeed(NamedTuple):
    """The result of a revision's `x-dray.set.primary` command in a task."""

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId
    task_id: TaskId


@dataclass(frozen=True, slots=True)
class RoleCheck:
    """Whether a member is the primary; after a `failure` of the command, it counts as not."""

    is_primary: bool = False
    failure: str = ""


class LayerNeed(NamedTuple):
    """The databases in the container of a task that is about to be moved or evicted.

    Attributes:
        service: The service that waits for the result.
        kind: Keeps it from comparing equal to the task's `RoleNeed`.
    """

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId
    task_id: TaskId
    kind: str = "layer"


NodeNeed: TypeAlias = LayerNeed | ImageNeed | ResponseNeed | RoleNeed
NodeCheck: TypeAlias = ImageCheck | ImageProgress | ResponseCheck | RoleCheck | TaskLayer
