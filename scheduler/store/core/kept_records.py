"""Defines the stored records of the stopped containers that nodes keep."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import (
    Epoch,
    ServiceRevision,
    SlotKey,
    TaskAssignment,
)
from dray.names import NodeId, TaskId


@dataclass(frozen=True, slots=True)
class KeptTask:
    """A stopped task whose container its node keeps, so that the slot can start in it again.

    Attributes:
        task_id: The task, which is assigned again under this id.
        service_revision: A revision of its service that makes this container.
        is_restarting: It needs no placement: it starts again at once, or its service is global.
        is_startable: A `docker start` of its container starts its service.
        is_start_refused: Such a start was refused, so it is not startable until its service
            changes.
    """

    slot: SlotKey
    task_id: TaskId
    node_id: NodeId
    service_revision: ServiceRevision
    gpu_ids: tuple[str, ...] = ()
    is_restarting: bool = False
    is_startable: bool = False
    is_start_refused: bool = False

    def to_assignment(self) -> TaskAssignment:
        """Return it as its node had it, but without an epoch."""
        return TaskAssignment(self.task_id, self.slot, self.service_revision, Epoch(0, 0))


@dataclass(frozen=True, slots=True)
class ReplacedSlot:
    """A slot whose task has left a node without a deployment.

    Attributes:
        service_revision: The newest revision of its service at that time.
    """

    slot: SlotKey
    service_revision: ServiceRevision


@dataclass(frozen=True, slots=True)
class ReplacedSlots:
    """The slots whose replaced containers a node keeps until their services are next deployed."""

    node_id: NodeId
    slots: tuple[ReplacedSlot, ...] = ()
