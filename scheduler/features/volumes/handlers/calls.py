"""Stores the operation that a call asks for, and watches it; the call may end at any time."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.errors import NotLeader
from dray.model import Epoch
from dray.scheduler.application.feature import Application, Handlers, Loops
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core.draft import Draft, WriteContext, add_pins
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.volumes.attempt import Report
from dray.scheduler.features.volumes.backups.cluster_state import ClusterStateBackups
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.core.operations import begin, raise_if_failed
from dray.scheduler.features.volumes.leadership import VolumeLeader
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.scheduler.store.interface import Compare
from dray.views import SavedBackup, TransferProgress

PROGRESS_INTERVAL_S: Final = 1.0


def draft_operation(
    snapshot: Snapshot,
    keys: Collection[VolumeKey],
    intent: VolumeOperation,
    reply: object,
    call: WriteContext,
) -> Draft:
    """Return the write that starts an operation, whose id is that of the request."""
    pins = begin(snapshot, keys, replace(intent, operation_id=call.request_id, by=call.user))
    return add_pins(snapshot, Draft((), (), snapshot, reply, pins[0].project), pins)


class OperationCalls:
    """What the handlers of one scheduler share.

    Attributes:
        last_leader: The parts of this scheduler's present or last term; None: it has had none.
    """

    def __init__(self, app: Application) -> None:
        self.environment = app.environment
        self.backups = BackupOperations(app.environment)
        app.environment.transfers.images.backups = self.backups.images
        self.cluster_backups = ClusterStateBackups(self.backups)
        self.last_leader: VolumeLeader | None = None
        self._writer = app.writer

    def begin_term(self, fence: Compare, epoch: Epoch) -> Loops:
        """Return the leader's loops; `fence` holds while this scheduler leads."""
        environment = self.environment
        images = ImagePuller(environment, ProjectContentStore(environment).read_credentials)
        term = Term(environment, fence, epoch, images)
        self.last_leader = VolumeLeader(term, self.backups, self.cluster_backups)
        return self.last_leader.loops

    @property
    def leader(self) -> VolumeLeader:
        """The parts of this term.

        Raises:
            NotLeader: This scheduler does not lead.
        """
        if self.last_leader is None:
            raise NotLeader("this scheduler is not the leader", hint="try again")
        return self.last_leader

    async def find_earlier_reply(self, request: Any) -> Any | None:
        """Return the plan that an earlier call with this request id has stored, or None."""
        if request.write.dry_run:
            return None
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        result = await self._writer.find_result(intent)
        return None if result is None else result.reply

    async def store(
        self, request: Any, draft: Callable[[ReplicationView, WriteContext], Draft]
    ) -> Any:
        """Commit a draft exactly once, or preview it; return its reply."""
        view = self.leader.term.view()
        result = await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: draft(replace(view, snapshot=snapshot), call),
            is_large=True,
        )
        return result.reply

    async def start(
        self, request: Any, keys: Collection[VolumeKey], intent: VolumeOperation
    ) -> str:
        """Store the operation of a call that has no request id; return its id."""
        user = parse_user_name(request.header.caller)
        return await self.leader.runner.start(keys, replace(intent, by=user))

    async def watch(
        self,
        key: VolumeKey,
        operation_id: str,
        on_progress: Callable[[TransferProgress], None] = lambda _: None,
        on_saved: Callable[[SavedBackup], None] = lambda _: None,
    ) -> VolumeOperation:
        """Return an operation once it has succeeded.

        Raises:
            DrayError: It has failed. If the error is retryable, the operation may still run.
        """
        clock = self.environment.clock
        shown_step, shown_at_s, saved_count = "", -math.inf, 0

        def poll(operation: VolumeOperation, report: Report) -> None:
            nonlocal shown_step, shown_at_s, saved_count
            for saved in report.saved[saved_count:]:
                on_saved(saved)
            saved_count = len(report.saved)
            progress = report.progress or TransferProgress(operation.step)
            if operation.problem:
                progress = TransferProgress(f"{operation.step}: {operation.problem}")
            is_due = clock.monotonic_s() - shown_at_s >= PROGRESS_INTERVAL_S
            if operation.step and (is_due or progress.step != shown_step):
                shown_step, shown_at_s = progress.step, clock.monotonic_s()
                on_progress(progress)

        operation = await self.leader.runner.follow(key, operation_id, poll)
        raise_if_failed(operation)
        return operation


class VolumeHandlers(Handlers):
    """The base of the handlers that start or observe operations."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._calls = app.get(OperationCalls)
        self._operations = self._calls.backups
