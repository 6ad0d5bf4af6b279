"""Defines what a round can need a node to confirm, and the result of each kind of check."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from dray.cluster.node_messages import TaskLayer
from dray.model import ServiceKey, ServiceRevision
from dray.names import NodeId, TaskId


class ImageNeed(NamedTuple):
    """The image and ports of a revision, on the node that is about to get one of its tasks."""

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId


@dataclass(frozen=True, slots=True)
class ImageCheck:
    """Why a node cannot get an image (empty: it can), and whether waiting cannot help."""

    failure: str = ""
    is_final: bool = False


class ResponseNeed(NamedTuple):
    """A response after a time, which shows that the node would have reported an earlier exit."""

    service: ServiceKey
    revision: ServiceRevision
    node_id: NodeId
    after_unix_s: float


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
NodeCheck: TypeAlias = ImageCheck | ResponseCheck | RoleCheck | TaskLayer
