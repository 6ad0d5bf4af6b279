"""Defines what the store keeps about an operation on a volume, as a part of its `VolumePin`."""

from __future__ import annotations

from dataclasses import dataclass

from dray.names import NodeId
from dray.views import BackupSelection

__all__ = ["OperationError", "VolumeOperation"]


@dataclass(frozen=True, slots=True)
class OperationError:
    """Why an operation failed; `code` is a gRPC status code."""

    code: int = 0
    message: str = ""
    hint: str = ""


@dataclass(frozen=True, slots=True)
class VolumeOperation:
    """An intent and its progress. The pins of all its volumes have the same record.

    Kinds and steps are text, so that a pin with those of a later release stays readable.

    Attributes:
        operation_id: Its id; that of the request, if a user has asked for it.
        kind: What is done.
        step: What is done next; empty: it has ended.
        is_holding: No task may use its volumes during this step.
        by: The user who asked for it.
        is_automatic: The leader has started it.
        node_id: The node that gets the data.
        label: Restore, fork: the name in commands of the volume that is written.
        source: Restore, fork: PROJECT/VOLUME of the volume whose data is read.
        backup: The backup target, and the backup that is read.
        discards_old_data: Restore: the data that is replaced is not backed up.
        snapshot_id: Move: the snapshot with the last changes.
        has_held: It has kept tasks from its volumes.
        resumptions: How often another leader has had to repeat this step.
        problem: What this step waits for, or why it is retried; at the end, what was left behind.
        is_cancelled: A user has asked to end it.
        error: None: it has not failed.
        kept_volumes: The volumes that have the data which it replaced, as PROJECT/KEY.
        age_s: Recovery: the age of the replica.
        loss_max_s: Recovery: the seconds of writes that are lost at most; None: unknown.
        accepts_size: Backup: it is not suspect, however small it is.
    """

    operation_id: str = ""
    kind: str = ""
    step: str = ""
    is_holding: bool = False
    by: str = ""
    is_automatic: bool = False
    node_id: NodeId | None = None
    label: str = ""
    source: str = ""
    backup: BackupSelection | None = None
    discards_old_data: bool = False
    snapshot_id: str = ""
    has_held: bool = False
    resumptions: int = 0
    problem: str = ""
    is_cancelled: bool = False
    error: OperationError | None = None
    kept_volumes: tuple[str, ...] = ()
    age_s: float = 0.0
    loss_max_s: float | None = None
    accepts_size: bool = False
