"""Runs the stored operations on volumes during one term."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, assert_never

from dray.daemon.failures import log_failure
from dray.errors import DrayError, ErrorCode, FailedPrecondition, InternalError
from dray.scheduler.features.volumes.attempt import Attempt, Report, StepFunction, list_running_pins
from dray.scheduler.features.volumes.core import operations
from dray.scheduler.features.volumes.core.facts import gather_facts, key_of
from dray.scheduler.features.volumes.core.failures import record_failure
from dray.scheduler.features.volumes.core.operations import Abort, Decision, GoBack, Kind, Run, Wait
from dray.scheduler.features.volumes.term import PinChange, Term
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import TransferProgress

POLL_INTERVAL_S: Final = 0.05  # while services are down for an operation, or a user watches it
SLOW_POLL_INTERVAL_S: Final = 0.5
QUIET_WAIT_S: Final = 15.0  # a wait becomes the operation's problem after this long
_IDLE_INTERVAL_S: Final = 60.0
_MIRROR_TIMEOUT_S: Final = 5.0
_REPORTS_MAX: Final = 1_000


@dataclass(slots=True)
class _StepState:
    """What this leader knows of an operation's present step; times are monotonic."""

    step: str
    began_s: float
    first_attempt_s: float | None = None
    retry_at_s: float = 0.0


class Runner:
    """The only place where the steps of operations are executed."""

    def __init__(self, term: Term, steps: Mapping[str, StepFunction]) -> None:
        """Store the dependencies; `steps` has a function for each `Step`."""
        self.term = term
        self._steps = steps
        self._tasks: dict[str, tuple[Sequence[VolumeKey], asyncio.Task[None]]] = {}
        self._reports: dict[str, Report] = {}

    # ---- callers

    async def start(
        self, keys: Collection[VolumeKey], operation: VolumeOperation, report: Report | None = None
    ) -> str:
        """Store an operation on volumes that have pins, and return its new id.

        Raises:
            VolumeBusy: One of them has another operation.
            DrayError: It may or may not have been stored.
        """
        (operation_id,) = await self.start_together([(keys, operation)], report)
        return operation_id

    async def start_together(
        self,
        intents: Sequence[tuple[Collection[VolumeKey], VolumeOperation]],
        report: Report | None = None,
        *,
        is_urgent: bool = False,
    ) -> list[str]:
        """Store operations on separate volumes in one commit; see `start` and `begin`."""
        ids = [self.term.environment.random_bytes(12).hex() for _ in intents]
        if report is not None:
            self._add_report(ids[0], report)

        def build(view: ReplicationView) -> PinChange:
            snapshot, changed = view.snapshot, dict[VolumeKey, VolumePin]()
            for operation_id, (keys, operation) in zip(ids, intents, strict=True):
                if not all(key in snapshot.volume_pins for key in keys):
                    raise FailedPrecondition("the volume was removed meanwhile")
                stored = (snapshot.volume_pins[key].operation for key in keys)
                if all(other and other.operation_id == operation_id for other in stored):
                    return [], ()  # a slow commit was sent again, and has conflicted with itself
                record = replace(operation, operation_id=operation_id)
                for pin in operations.begin(snapshot, keys, record, is_urgent=is_urgent):
                    # An interrupted backup may include the volumes of an earlier intent.
                    if key_of(pin) in keys or key_of(pin) not in changed:
                        changed[key_of(pin)] = pin
            return list(changed.values()), ()

        await self.term.commit_pins(build)
        return ids

    def report_of(self, operation_id: str) -> Report:
        """Return what an operation has reported in this term."""
        if operation_id not in self._reports:
            self._add_report(operation_id, Report())
        return self._reports[operation_id]

    def _add_report(self, operation_id: str, report: Report) -> None:
        ended = (key for key in self._reports if key not in self._tasks)
        if len(self._reports) >= _REPORTS_MAX and (oldest := next(ended, None)):
            del self._reports[oldest]
        self._reports[operation_id] = report

    def find_progress(self, pin: VolumePin | None) -> TransferProgress | None:
        """Return the progress of the operation that runs on a volume; None: none does."""
        if pin is None or (operation := pin.running_operation) is None:
            return None
        return self.report_of(operation.operation_id).progress or TransferProgress(operation.step)

    async def follow(
        self,
        key: VolumeKey,
        operation_id: str,
        on_poll: Callable[[VolumeOperation, Report], None] = lambda *_: None,
    ) -> VolumeOperation:
        """Return the last record of an operation that has been stored.

        Cancelling this does not affect the operation.

        Raises:
            DrayError: The term has ended, or something else has taken the operation's place.
        """
        report, clock = self.report_of(operation_id), self.term.clock
        visible_by_s = clock.monotonic_s() + _MIRROR_TIMEOUT_S
        while True:
            pin = self.term.view().snapshot.volume_pins.get(key)
            record = pin.operation if pin else None
            if record is not None and record.operation_id == operation_id:
                visible_by_s = 0.0
                on_poll(record, report)
                if not record.step:
                    return record
            elif report.outcome is not None:
                on_poll(report.outcome, report)
                return report.outcome
            elif operation_id not in self._tasks and clock.monotonic_s() >= visible_by_s:
                successor = f"a {operations.name_kind(record)}" if record else "another change"
                raise DrayError(
                    f"{successor} has taken the place of the operation, whose result is not known",
                    code=ErrorCode.ABORTED,
                    hint="see `dray volume ls` and `dray events`",
                )
            is_watched = record is None or not record.is_automatic
            await clock.sleep(POLL_INTERVAL_S if is_watched else SLOW_POLL_INTERVAL_S)

    # ---- the loop

    async def run(self) -> None:
        """Drive every running operation, until cancelled."""
        term, mirror = self.term, self.term.environment.mirror
        seen_pins: object = None
        inherited: set[str] | None = None
        try:
            while True:
                revision = mirror.revision
                with log_failure(term.environment.log, "volume operations not resumed", DrayError):
                    snapshot = term.view().snapshot
                    if snapshot.volume_pins is not seen_pins:
                        running = _list_running(snapshot)
                        inherited = set(running) if inherited is None else inherited
                        for operation_id in sorted(running.keys() - self._tasks.keys()):
                            self._spawn(operation_id, running[operation_id], inherited)
                        seen_pins = snapshot.volume_pins
                idle_s = _IDLE_INTERVAL_S if seen_pins is not None else SLOW_POLL_INTERVAL_S
                await mirror.sleep_until_next_poll(revision, term.clock, POLL_INTERVAL_S, idle_s)
        finally:
            tasks = [task for _, task in self._tasks.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _spawn(self, operation_id: str, keys: Sequence[VolumeKey], inherited: set[str]) -> None:
        # An operation that was interrupted closes its relays before its successor opens any.
        earlier = [task for other, task in self._tasks.values() if not set(keys).isdisjoint(other)]
        work = self._drive(operation_id, keys, earlier, is_inherited=operation_id in inherited)
        task = asyncio.create_task(work, name="volume operation")
        self._tasks[operation_id] = (keys, task)
        task.add_done_callback(lambda _: self._tasks.pop(operation_id))

    async def _drive(
        self,
        operation_id: str,
        keys: Sequence[VolumeKey],
        earlier: Sequence[asyncio.Task[None]],
        *,
        is_inherited: bool,
    ) -> None:
        """Take one step after the other, until the operation has ended or is gone."""
        if earlier:
            await asyncio.wait(earlier)
        term, state = self.term, _StepState("", 0.0)
        while True:
            try:
                pins = list_running_pins(term.view().snapshot, keys, operation_id)
                if not pins or (operation := pins[0].operation) is None:
                    return
                if is_inherited:
                    await self._edit(pins, lambda op: replace(op, resumptions=op.resumptions + 1))
                    is_inherited = False
                    continue
                if state.step != operation.step:
                    state = _StepState(operation.step, term.clock.monotonic_s())
                    self.report_of(operation_id).progress = None
                    term.environment.log.info(
                        "volume operation step",
                        kind=operation.kind,
                        volume=pins[0].volume,
                        step=operation.step,
                    )
                await self._take_step(pins, operation, state)
            except DrayError:  # the store does not respond, or the term ends
                await term.clock.sleep(SLOW_POLL_INTERVAL_S)
            except Exception as error:
                term.environment.log.error("volume operation crashed", exc_info=error)
                await term.clock.sleep(operations.SLOW_RETRY_INTERVAL_S)

    def _decide(self, pins: Sequence[VolumePin], state: _StepState) -> Decision:
        view, elapsed_s = self.term.view(), self.term.clock.monotonic_s() - state.began_s
        facts = gather_facts(view, self.term.list_groups(view.snapshot), pins, elapsed_s)
        assert pins[0].operation is not None
        return operations.choose_next_step(pins[0].operation, facts)

    async def _take_step(
        self, pins: Sequence[VolumePin], operation: VolumeOperation, state: _StepState
    ) -> None:
        clock = self.term.clock
        now_s = clock.monotonic_s()
        match decision := self._decide(pins, state):
            case Abort(error):
                await self._fail(pins, error)
            case GoBack(step):
                await self._edit(pins, lambda record: operations.enter_step(record, step))
            case Wait(reason):
                if is_long := now_s - state.began_s >= QUIET_WAIT_S:
                    await self._note_problem(pins, reason)
                await clock.sleep(SLOW_POLL_INTERVAL_S if is_long else POLL_INTERVAL_S)
            case Run() if now_s < state.retry_at_s:
                await clock.sleep(min(state.retry_at_s - now_s, SLOW_POLL_INTERVAL_S))
            case Run() if operation.problem and state.first_attempt_s is None:
                await self._note_problem(pins, "")  # its wait is over
            case Run():
                state.first_attempt_s = state.first_attempt_s or now_s
                if (failure := await self._execute(pins, operation, state)) is None:
                    return
                trying_s = clock.monotonic_s() - state.first_attempt_s
                delay_s = operations.choose_retry_delay_s(operation, failure, trying_s)
                if delay_s is None:
                    await self._fail(pins, failure)
                    return
                state.retry_at_s = clock.monotonic_s() + delay_s
                if delay_s >= operations.SLOW_RETRY_INTERVAL_S:
                    await self._note_problem(pins, failure.message)
            case _:
                assert_never(decision)

    async def _execute(
        self, pins: Sequence[VolumePin], operation: VolumeOperation, state: _StepState
    ) -> DrayError | None:
        """Execute a step while it is wanted; return why it failed."""
        attempt = Attempt(self.term, pins, self.report_of(operation.operation_id))
        work = asyncio.ensure_future(self._steps[operation.step](attempt))
        keys = list(map(key_of, pins))
        try:
            while not (await asyncio.wait({work}, timeout=SLOW_POLL_INTERVAL_S))[0]:
                if not self._is_wanted(keys, operation, state):
                    return None
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
        error = work.exception()
        if error is None or isinstance(error, DrayError):
            return error
        kind = operation.kind
        self.term.environment.log.error("volume operation crashed", kind=kind, exc_info=error)
        return InternalError(f"{operation.step} crashed: {error!r}")

    def _is_wanted(
        self, keys: Sequence[VolumeKey], operation: VolumeOperation, state: _StepState
    ) -> bool:
        """Return whether a step that is being executed may go on."""
        try:
            pins = list_running_pins(self.term.view().snapshot, keys, operation.operation_id)
            record = pins[0].operation if pins else None
            if record is None or record.step != operation.step:
                return record is not None  # its own commit has led to the next step
            return not isinstance(self._decide(pins, state), Abort)
        except DrayError:  # the mirror resyncs
            return True

    # ---- the record

    async def _change(
        self,
        pins: Sequence[VolumePin],
        build: Callable[[ReplicationView, list[VolumePin]], PinChange],
    ) -> None:
        """Change an operation, unless it has left the step that these pins show."""
        before, keys = pins[0].operation, list(map(key_of, pins))
        assert before is not None
        after: VolumeOperation | None = None

        def build_pins(view: ReplicationView) -> PinChange:
            nonlocal after
            now = list_running_pins(view.snapshot, keys, before.operation_id)
            record = now[0].operation if now else None
            changed, events = (
                build(view, now) if record and record.step == before.step else ((), ())
            )
            after = changed[0].operation if changed else None
            return changed, events

        await self.term.commit_pins(build_pins)
        if after is not None and not after.step:
            self.report_of(before.operation_id).outcome = after

    async def _edit(
        self, pins: Sequence[VolumePin], edit: Callable[[VolumeOperation], VolumeOperation]
    ) -> None:
        def build(_: ReplicationView, now: list[VolumePin]) -> PinChange:
            assert now[0].operation is not None
            return [operations.with_operation(pin, edit(now[0].operation)) for pin in now], ()

        await self._change(pins, build)

    async def _note_problem(self, pins: Sequence[VolumePin], problem: str) -> None:
        """Store why an operation does not advance, unless only its numbers have changed."""
        stored, problem = pins[0].operation.problem if pins[0].operation else "", problem[:500]
        if re.sub(r"\b\d[\w.]*", "", problem) != re.sub(r"\b\d[\w.]*", "", stored):
            await self._edit(pins, lambda record: replace(record, problem=problem))

    async def _fail(self, pins: Sequence[VolumePin], error: DrayError) -> None:
        await self._change(pins, lambda view, now: record_failure(view, now, error))
        if (operation := pins[0].operation) and operation.kind != Kind.FAILOVER:
            log, volume = self.term.environment.log, pins[0].volume
            log.info(
                "volume operation failed", kind=operation.kind, volume=volume, error=str(error)
            )

    async def cancel(self, pins: Sequence[VolumePin]) -> None:
        """Ask for the end of the operation that runs on these pins."""
        keys, operation = list(map(key_of, pins)), pins[0].operation
        assert operation is not None

        def build(view: ReplicationView) -> PinChange:
            return [
                operations.with_operation(pin, replace(pin.operation, is_cancelled=True))
                for pin in list_running_pins(view.snapshot, keys, operation.operation_id)
                if pin.operation is not None
            ], ()

        await self.term.commit_pins(build)


def _list_running(snapshot: Snapshot) -> dict[str, list[VolumeKey]]:
    """Return the volumes of each running operation, by its id."""
    running = defaultdict(list)
    for key, pin in snapshot.volume_pins.items():
        if (operation := pin.running_operation) is not None:
            running[operation.operation_id].append(key)
    return {operation_id: sorted(keys) for operation_id, keys in running.items()}
