"""Gives one execution of a step its operation, and stores its result with the next step."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from dray.errors import AmbiguousWrite, DeadlineExceeded, FailedPrecondition, Unavailable
from dray.names import NodeId
from dray.scheduler.features.volumes.core.facts import find_group, gather_facts, key_of
from dray.scheduler.features.volumes.core.operations import advance, enter_step, with_operation
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.reconcile.data.users import list_services
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import Backup, SavedBackup, TransferProgress

_STORE_RETRY_INTERVAL_S: Final = 0.5


@dataclass(slots=True)
class Report:
    """What those who watch an operation see; only this leader has it.

    Attributes:
        progress: That of its present step; None: there is none yet.
        saved: The backups that it has made.
        verified: The backup that it has verified, and one sentence on what was proven.
        outcome: Its last record; None: it has not ended.
        upload: Sends a client's file to the node; None: no client is connected.
    """

    progress: TransferProgress | None = None
    saved: list[SavedBackup] = field(default_factory=list)
    verified: tuple[Backup, str] | None = None
    outcome: VolumeOperation | None = None
    upload: Callable[[], Awaitable[None]] | None = None


def list_running_pins(
    snapshot: Snapshot, keys: Sequence[VolumeKey], operation_id: str
) -> list[VolumePin]:
    """Return the pins of those volumes on which an operation still runs."""
    return [
        pin
        for pin in filter(None, map(snapshot.volume_pins.get, keys))
        if (operation := pin.running_operation) and operation.operation_id == operation_id
    ]


class Attempt:
    """One execution of a step. It ends with `finish`, or raises.

    Attributes:
        pins: The operation's volumes when the step began.
        operation: Its record then.
    """

    def __init__(self, term: Term, pins: Sequence[VolumePin], report: Report) -> None:
        """Begin at the stored step."""
        assert pins[0].operation is not None
        self.term = term
        self.pins = pins
        self.operation = pins[0].operation
        self.report = report

    @property
    def node_id(self) -> NodeId:
        """The node that gets the data."""
        assert self.operation.node_id is not None, self.operation
        return self.operation.node_id

    def find_group(self, view: ReplicationView) -> VolumeGroup:
        """Return the group of the operation's volumes.

        Raises:
            FailedPrecondition: They no longer have one.
        """
        group = find_group(self.term.list_groups(view.snapshot), key_of(self.pins[0]))
        if group is None:
            raise FailedPrecondition("its project was changed meanwhile", retryable=True)
        return group

    def show(self, progress: TransferProgress) -> None:
        """Replace the progress."""
        self.report.progress = progress

    def count(self, size_bytes: int) -> None:
        """Add to the bytes of the progress."""
        progress = self.report.progress or TransferProgress(self.operation.step)
        self.show(replace(progress, done_bytes=progress.done_bytes + size_bytes))

    async def finish(
        self,
        build: Callable[[ReplicationView], PinChange] = lambda _: ((), ()),
        result: Callable[[VolumeOperation], VolumeOperation] = lambda operation: operation,
        *,
        is_last: bool = False,
    ) -> None:
        """Commit the step's changes and the next step, if the operation is still at this one.

        A step that holds its volumes commits only while no task uses them. It outlasts an outage of
        the store, since the node has done its part.

        Args:
            build: Returns the pins that change, and events; it may refuse.
            result: Adds the step's results to the record.
            is_last: The other steps are not needed.

        Raises:
            FailedPrecondition: It was refused, and nothing was written.
        """
        term, keys = self.term, list(map(key_of, self.pins))
        next_record: VolumeOperation | None = None

        def build_pins(view: ReplicationView) -> PinChange:
            nonlocal next_record
            pins = list_running_pins(view.snapshot, keys, self.operation.operation_id)
            now = pins[0].operation if pins else None
            if now is None or now.step != self.operation.step:  # also after an ambiguous write
                next_record = None
                return (), ()
            facts = gather_facts(view, term.list_groups(view.snapshot), pins, 0.0)
            if facts.obsolete or facts.user:
                cause = facts.obsolete or f"{facts.user} has started on the volume meanwhile"
                raise FailedPrecondition(cause, retryable=True)  # the runner decides
            changed, events = build(view)
            next_record = enter_step(result(now), "") if is_last else advance(result(now))
            by_key = {key_of(pin): pin for pin in changed}
            return [with_operation(by_key.get(key_of(p), p), next_record) for p in pins], events

        fenced_node = self.pins[0].node_id if self.operation.is_holding else None
        while True:
            try:
                snapshot = term.view().snapshot
                services = sorted({item for key in keys for item in list_services(snapshot, key)})
                await term.commit_pins(
                    build_pins, keys[0].project, services, fenced_node=fenced_node
                )
            except AmbiguousWrite, DeadlineExceeded, Unavailable:
                # Retried until the store responds or the term ends.
                await term.clock.sleep(_STORE_RETRY_INTERVAL_S)
            else:
                break
        if next_record is not None and not next_record.step:
            self.report.outcome = next_record


StepFunction: TypeAlias = Callable[[Attempt], Awaitable[None]]
