"""Defines the API response that explains why a service has pending or restarting tasks."""

from __future__ import annotations

from dataclasses import dataclass

from dray.model import AttemptReport, SlotKey
from dray.names import TaskId
from dray.views.header import NO_HEADER, ResponseHeader
from dray.views.jobs import Job
from dray.views.projects import PendingExplanation, Service
from dray.views.scaling import ServiceScaling
from dray.views.streams import LogLine
from dray.views.tasks import Task

__all__ = ["ExplainServiceResponse", "RestartExplanation"]


@dataclass(frozen=True, slots=True)
class RestartExplanation:
    """Why a slot's task does not stay up.

    Attributes:
        slot: The slot.
        task_id: The task.
        node: Name of its node.
        attempts: The last attempts, newest first, at most 10.
        log_lines: Last log lines of the newest attempt that ended.
    """

    slot: SlotKey
    task_id: TaskId
    node: str = ""
    attempts: tuple[AttemptReport, ...] = ()
    log_lines: tuple[LogLine, ...] = ()


@dataclass(frozen=True, slots=True)
class ExplainServiceResponse:
    """Why a service is not in its desired state.

    Attributes:
        header: The response header.
        service: Its status.
        pending: Slots without a task, grouped by the same reasons.
        restarting: Slots whose tasks do not stay up.
        scaling: How it is scaled automatically; None: it is not.
        job: Its runs. None: it is not a job and has no manual runs.
        replaced: The tasks that this leader has stopped last, with the reasons; newest first.
    """

    header: ResponseHeader = NO_HEADER
    service: Service | None = None
    pending: tuple[PendingExplanation, ...] = ()
    restarting: tuple[RestartExplanation, ...] = ()
    scaling: ServiceScaling | None = None
    job: Job | None = None
    replaced: tuple[Task, ...] = ()
