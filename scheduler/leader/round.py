"""Runs the leader's scheduling loop; each round reconciles, places, commits and dispatches.

A round is triggered by a store change, a node report, the wake-up time of the last plan, and every
`FULL_ROUND_INTERVAL_S` regardless. It plans from a snapshot of the whole state, so a missed wake-up
only causes a delay. Planning runs in a worker thread, while the event loop keeps serving nodes.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections import ChainMap, Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Final, Protocol, cast

from dray.clock import Clock
from dray.daemon.log import Logger, SummaryLogLine, log_summary_line
from dray.daemon.tasks import wait_for_first
from dray.errors import AmbiguousWrite, DrayError
from dray.model import Assignment, ServiceKey, SlotKey, StoreRevision
from dray.names import IdFactory
from dray.scheduler.access.core.admin_recovery import list_recovery_events
from dray.scheduler.leader.dispatch import Dispatcher
from dray.scheduler.leader.election.driver import LeaderTerm
from dray.scheduler.metrics import Metrics
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.planning.placement import PlacementRules
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import (
    CreateTask,
    ForgetTask,
    MoveTask,
    ObservedState,
    PlanScope,
    StopTask,
    StoreVerdict,
    TaskIndex,
    VolumeRemoval,
    service_display_name,
)
from dray.scheduler.planning.reconcile.node_checks import NodeCheck, NodeNeed
from dray.scheduler.planning.reconcile.project_removal import VOLUME_REMOVAL_RETRY_S
from dray.scheduler.planning.reconcile.volume_claims import VolumeReleases
from dray.scheduler.planning.round.dirty_projects import DirtyProjects
from dray.scheduler.planning.round.events import (
    leader_elected_event,
    node_condition_events,
    pending_reasons_and_events,
    planning_failure_event,
    run_events,
    task_action_events,
)
from dray.scheduler.planning.round.fault_isolation import FailingProjects, plan_with_fault_isolation
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.pacing import PAUSE_MIN_S, RoundPacer
from dray.scheduler.planning.round.plan import RoundPlan, plan_round
from dray.scheduler.planning.round.replaced_slots import (
    ReplacedContainerEvents,
    update_replaced_slots,
)
from dray.scheduler.planning.round.replaced_tasks import ReplacedTasks
from dray.scheduler.planning.round.service_events import TaskFailureEvents, verdict_events
from dray.scheduler.planning.round.steps import AssignmentStep
from dray.scheduler.planning.round.transactions import (
    BATCH_KEYS_MAX,
    WriteBatch,
    fences_of,
    join_if_small,
    merge_batches,
    operation_batches,
    step_batches,
    verdict_batches,
)
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import (
    EVENT_DRAFTS_MAX,
    EventDraft,
    desired_state_events,
    event_puts,
    limit_drafts,
)
from dray.scheduler.store.core.kept_records import ReplacedSlots
from dray.scheduler.store.core.keys import CLOCK_OFFSET_KEY, LEADER_KEY, assignment_key
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.records import RolloutVerdict, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.scheduler.store.interface import Committed, Conflict, Put, Store, Txn
from dray.scheduler.store.mirror import StoreCache
from dray.utils.backoff import Backoff
from dray.views import RoundStatus

# While nodes reconnect, most rounds find nothing to plan: at most so many of them per hold time.
EMPTY_ROUNDS_PER_HOLD: Final = 20
FULL_ROUND_INTERVAL_S: Final = 60.0  # how often all projects are planned, changed or not
FULL_ROUND_PAUSE_TO_DURATION_RATIO: Final = (
    20  # in a large cluster, pause this many times as long as a full round takes
)
CONFLICT_RETRIES_MAX: Final = 5  # of one round; the next one starts from the same state
MIRROR_CATCH_UP_TIMEOUT_S: Final = 2.0  # for the mirror to reach the revision of a conflict
# After failed rounds: longer than a round takes, but a short delay for a pending slot.
FAILURE_BACKOFF: Final = Backoff(first_s=0.5, max_s=2.0)


class NodeChecker(Protocol):
    """Asks nodes for what rounds need; see `node_checks`."""

    checks: Mapping[NodeNeed, NodeCheck]

    def request(self, needs: Set[NodeNeed], services: Set[ServiceKey]) -> None:
        """Replace what is needed for the services of a round."""
        ...

    async def wait_changed(self) -> None:
        """Wait until `checks` has changed since the last call."""
        ...


class _CommitResult(enum.Enum):
    """How a commit ended."""

    DONE = 1
    CONFLICT = 2
    LEADERSHIP_LOST = 3


@dataclass(slots=True)
class _CommittedChanges:
    """The result of committing a plan.

    Attributes:
        mod_revisions_by_key: Mod revisions of keys: those written in this round, then the
            snapshot's.
        store_revision: The store's revision after it.
        committed_steps: The steps that were carried out in this round.
        new_volume_pins: Volumes that were pinned.
    """

    mod_revisions_by_key: ChainMap[str, StoreRevision]
    store_revision: StoreRevision
    committed_steps: list[AssignmentStep]
    new_volume_pins: dict[VolumeKey, VolumePin] = field(default_factory=dict)


class SchedulingLoop:
    """The scheduling loop of one leader term."""

    def __init__(
        self,
        term: LeaderTerm,
        *,
        store: Store,
        mirror: StoreCache,
        streams: NodeStreams,
        checker: NodeChecker,
        executor: ThreadPoolExecutor,
        ids: IdFactory,
        leader_name: str,
        on_news: Callable[[RoundStatus | None], None],
        metrics: Metrics,
        clock: Clock,
        log: Logger,
        rules: PlacementRules | None = None,
        keys_max: int = BATCH_KEYS_MAX,
    ) -> None:
        """Store the dependencies; `run` runs the rounds.

        Args:
            streams: The node streams, which carry reports and assignments.
            checker: Brings the images of successors to their nodes.
            executor: One thread for planning.
            leader_name: This scheduler's address, as shown in events.
            on_news: Called with None before each round, and with its status after it.
            metrics: Counts rounds, commits and tasks.
            rules: The operator's placement rules, or None.
            keys_max: The maximum number of assignments and pins in one transaction.
        """
        self._term = term
        self._store, self._mirror = store, mirror
        self._streams, self._checker = streams, checker
        self._executor = executor
        self._id_factory = ids
        self._on_round_status = on_news
        self._metrics, self._clock, self._log = metrics, clock, log
        self._txn_keys_max = keys_max
        self._node_columns = ClusterViewBuilder(rules)
        self._dirty_projects = DirtyProjects()
        self._failing_projects = FailingProjects()
        self._task_failure_events = TaskFailureEvents()
        self._replaced_container_events = ReplacedContainerEvents()
        self.replaced_tasks = ReplacedTasks()
        self._planning_problems: tuple[str, ...] = ()
        self._next_full_round_at_s = 0.0  # infinite while a full round is in progress
        self._full_round_duration_s = 0.0
        self._planning_duration_s = 0.0  # of the last plan
        self._pacer = RoundPacer()
        self._round_scope = PlanScope({}, frozenset())
        self._step_batches: list[WriteBatch] = []
        self._dispatcher = Dispatcher(streams, clock)
        self._last_seen_revision = StoreRevision(-1)
        # A plan from before the election, or from before the last commit, would do things twice.
        self._committed_revision = StoreRevision(term.epoch.create_revision)
        self._previous_snapshot: Snapshot | None = None
        self._pending_reasons: dict[SlotKey, Reason] = {}
        self._notes_by_subject: dict[str, tuple[Reason, ...]] = {}
        self._planned_revision: StoreRevision | None = None
        self._tasks: TaskIndex | None = None
        self._volume_removal_sent_at_s: dict[VolumeRemoval, float] = {}
        self._volume_releases = VolumeReleases()
        self._wake_at_unix_s: PlannerTime | None = None
        epoch = f"{term.epoch.generation}/{term.epoch.create_revision}"
        self._unstored_events: list[EventDraft] = [leader_elected_event(leader_name, epoch)]

    @property
    def pending_reasons(self) -> Mapping[SlotKey, Reason]:
        """What each unplaced or held slot waits for, in one sentence. Replaced, never mutated."""
        return self._pending_reasons

    @property
    def notes_by_subject(self) -> Mapping[str, tuple[Reason, ...]]:
        """What the last plan skipped or postponed, by subject ("shop/web"). Never mutated."""
        return self._notes_by_subject

    @property
    def planning_problems(self) -> tuple[str, ...]:
        """The projects and nodes that are skipped, with one sentence of reason each."""
        return self._planning_problems

    @property
    def planned_revision(self) -> StoreRevision | None:
        """The store revision from which the last completed round was planned; None: none yet."""
        return self._planned_revision

    @property
    def tasks(self) -> TaskIndex | None:
        """The assigned tasks that the last plan was made from. Replaced, never updated."""
        return self._tasks

    async def run(self) -> None:
        """Run rounds until cancelled."""
        reason = "elected"
        failures = 0
        while True:
            written = self._committed_revision
            try:
                if await self._run_round(reason) is _CommitResult.LEADERSHIP_LOST:
                    self._log.warning("commit was fenced off", reason="another scheduler leads")
                    await asyncio.Event().wait()  # until the election ends the term
            except DrayError as error:
                if not (error.retryable or isinstance(error, AmbiguousWrite)):
                    self._log.error("round failed", error=str(error), error_code=error.code.name)
                # A round that wrote something made progress: the store works, if unreliably.
                failures = 1 if self._committed_revision > written else failures + 1
                await self._clock.sleep(FAILURE_BACKOFF.step_s(failures))
                reason = "last round failed"
                continue
            failures = 0
            await self._clock.sleep(self._choose_pause_s())
            reason = await self._wait_for_trigger()

    def _choose_pause_s(self) -> float:
        if self._dirty_projects.has_queued_projects:
            return PAUSE_MIN_S
        scope, now_s = self._round_scope, self._clock.monotonic_s()
        slot_count = sum(len(scope.assigned_tasks.get(key, ())) for key in scope.services or ())
        return self._pacer.choose_pause_s(slot_count, self._planning_duration_s, now_s)

    async def _wait_for_trigger(self) -> str:
        """Wait for a reason for the next round, and return it."""
        if self._dirty_projects.has_queued_projects:
            return "more"
        pause_s, quiet_s, hold = FULL_ROUND_INTERVAL_S, 0.0, self._dirty_projects.hold
        if hold is not None and hold.release_at_s is not None:
            pause_s = max(0.0, hold.release_at_s - self._clock.monotonic_s())
            quiet_s = 0.0 if self._round_scope.services else hold.hold_s / EMPTY_ROUNDS_PER_HOLD
        if self._wake_at_unix_s is not None:
            pause_s = min(pause_s, max(0.0, self._wake_at_unix_s - self._streams.read_clock()))
        done = await wait_for_first(
            self._wait_for_reports(quiet_s),
            self._mirror.wait_changed(self._last_seen_revision),
            self._clock.sleep(pause_s),
            self._checker.wait_changed(),
        )
        return "+".join(("reports", "store", "time", "images")[index] for index in done)

    async def _wait_for_reports(self, quiet_s: float) -> None:
        if quiet_s:
            await self._clock.sleep(quiet_s)
        await self._streams.wait_changed()

    async def _run_round(self, reason: str) -> _CommitResult:
        """Plan and commit, again after a conflict; log one line."""
        start_s = self._clock.monotonic_s()
        conflicts = 0
        done: list[AssignmentStep] = []
        self._on_round_status(None)
        with log_summary_line(self._log, "round", self._clock, reason=reason) as line:
            while True:
                await self._mirror.wait_revision(self._committed_revision)
                snapshot = self._mirror.snapshot
                self._last_seen_revision = snapshot.revision
                await self._dispatcher.push_missed_assignments(snapshot)
                planned = await self._plan_round(snapshot)
                revisions = ChainMap({}, cast("dict[str, StoreRevision]", snapshot.mod_revisions))
                outcome = _CommittedChanges(revisions, snapshot.revision, done)
                end = await self._commit_plan(planned, outcome)
                if end is not _CommitResult.CONFLICT or conflicts == CONFLICT_RETRIES_MAX:
                    break
                conflicts += 1
                await self._wait_for_mirror(outcome.store_revision)
            status = _round_status(planned, outcome, self._clock, start_s, conflicts, reason)
            _add_log_fields(line, planned, status, outcome)
        if end is _CommitResult.DONE:
            self._notes_by_subject = self._merge_notes(planned)
            self._planned_revision = planned.snapshot.revision
            self._tasks = self._dirty_projects.copy_task_index()
            releases = self._volume_releases.update(snapshot, planned.observed, self._tasks)
            for node_id, names in releases.items():
                self._streams.release_volumes(node_id, names)
            timed = planned.plan.projects_with_wakeup
            self._dirty_projects.record_committed_round(
                self._round_scope, planned.pending_slots, planned.deferred_projects, timed=timed
            )
            if (
                self._next_full_round_at_s == math.inf
                and not self._dirty_projects.is_full_pass_in_progress
            ):
                pause_s = max(
                    FULL_ROUND_INTERVAL_S,
                    FULL_ROUND_PAUSE_TO_DURATION_RATIO * self._full_round_duration_s,
                )
                self._next_full_round_at_s = self._clock.monotonic_s() + pause_s
        self._metrics.observe_round(status)
        self._on_round_status(status)
        return end

    async def _plan_round(self, snapshot: Snapshot) -> RoundPlan:
        """Return the plan, made in the worker thread."""
        if self._tasks is not None:
            self._streams.observations.traffic.resolve_revisions(self._tasks.find_task)
        now_unix_s = self._streams.read_clock()
        observed = replace(self._streams.observations.observed(), node_checks=self._checker.checks)
        is_full = self._clock.monotonic_s() >= self._next_full_round_at_s
        wake_at_unix_s = self._wake_at_unix_s
        is_time = wake_at_unix_s is not None and now_unix_s >= wake_at_unix_s

        def plan_part(stored: Snapshot, scope: PlanScope) -> tuple[RoundPlan, list[WriteBatch]]:
            planned = plan_round(
                stored,
                observed,
                self._node_columns,
                epoch=self._term.epoch,
                now_unix_s=observed.wall_clock.to_date(now_unix_s),
                ids=self._id_factory,
                scope=scope,
            )
            batches = step_batches(
                stored, planned.steps, self._term.epoch, keys_max=self._txn_keys_max
            )
            return planned, list(batches)

        start_s = self._clock.monotonic_s()

        def plan() -> tuple[PlanScope, PlanScope, list[str], RoundPlan, list[WriteBatch]]:
            due = self._dirty_projects.next_round_scope(
                snapshot, observed, is_full=is_full, is_time=is_time, now_s=start_s
            )
            included = self._failing_projects.exclude_from_scope(due, snapshot, start_s)
            suspects = self._failing_projects.project_names
            parts = plan_with_fault_isolation(plan_part, snapshot, included, suspects)
            return (due, included, list(self._node_problems(snapshot, observed)), *parts)

        loop = asyncio.get_running_loop()
        result = await loop.run_in_executor(self._executor, plan)
        self._round_scope, included, nodes, planned, self._step_batches = result
        self._checker.request(planned.node_needs, self._round_scope.services or frozenset())
        for failure in self._failing_projects.record_failures(
            included, planned.plan.failures, snapshot, start_s
        ):
            self._log.error(
                "project cannot be planned", project=failure.project, exc_info=failure.error
            )
            self._unstored_events.append(planning_failure_event(failure))
        self._planning_problems = (*self._failing_projects.problem_messages, *nodes)
        wake_times = [planned.plan.wake_at_unix_s, None if is_time else wake_at_unix_s]
        self._wake_at_unix_s = min(
            (wake_time for wake_time in wake_times if wake_time is not None), default=None
        )
        if is_full:
            self._next_full_round_at_s, self._full_round_duration_s = math.inf, 0.0
        self._planning_duration_s = self._clock.monotonic_s() - start_s
        self._full_round_duration_s += self._planning_duration_s
        return planned

    def _node_problems(self, snapshot: Snapshot, observed: ObservedState) -> Iterator[str]:
        """Yield a message per node that gets no new tasks because of a bad report or record."""
        for node_id, record in snapshot.nodes.items():
            node, error = (
                observed.nodes.get(node_id),
                self._node_columns.errors_by_node.get(node_id),
            )
            if node is not None and node.unreadable_report_error:
                reason = f"one of its reports cannot be read ({node.unreadable_report_error})"
            elif error is not None:
                reason = f"its reported data is invalid ({error!r:.200})"
            elif node is not None and node.assignment_rejection:
                reason = f"it refused its assignment ({node.assignment_rejection:.200})"
            else:
                continue
            yield f"node {record.name} gets no new tasks, and keeps what it runs: {reason}"

    async def _commit_plan(self, planned: RoundPlan, outcome: _CommittedChanges) -> _CommitResult:
        """Write verdicts, then steps, then events; send nodes what is written at once.

        The last steps and the events share a transaction if that stays small. Then no task stops
        without its event, even if this leader dies or the response is lost.
        """
        self._draft_events(planned)
        all_steps = (step for batch in self._step_batches for step in batch.steps)
        changes = (*planned.plan.verdicts, *update_replaced_slots(planned.snapshot, all_steps))
        planned = replace(planned, plan=replace(planned.plan, verdicts=changes))
        verdicts = verdict_batches(planned.snapshot, changes)
        batches = merge_batches(verdicts, self._step_batches)
        ahead_ms = round(planned.observed.wall_clock.ahead_s * 1000)
        if ahead_ms != planned.snapshot.clock_ahead_ms:  # needed to continue after a restart
            batches.insert(0, WriteBatch((Put(CLOCK_OFFSET_KEY, encode(str(ahead_ms))),)))
        for batch in batches:
            steps = batch.steps[: max(0, EVENT_DRAFTS_MAX - len(outcome.committed_steps))]
            own = list(task_action_events(planned, steps)) if steps else []
            joined = None
            if own and batch is batches[-1]:
                puts = self._build_event_puts(planned.snapshot, own)
                joined = join_if_small(WriteBatch(puts), batch)
            end = await self._commit_batch(planned, joined or batch, outcome)
            if end is not _CommitResult.DONE:
                return end
            self._unstored_events = [] if joined else [*self._unstored_events, *own]
        if (end := await self._remove_volumes(planned)) is not _CommitResult.DONE:
            return end
        for batch in operation_batches(self._build_event_puts(planned.snapshot)):
            if (end := await self._commit_batch(planned, batch, outcome)) is not _CommitResult.DONE:
                return end
        self._unstored_events = []
        return _CommitResult.DONE

    async def _remove_volumes(self, planned: RoundPlan) -> _CommitResult:
        """Tell nodes to remove the volumes of removed projects, if this is still the leader.

        Deleted data does not come back, so the fence is checked although nothing is written.
        """
        now_s = self._clock.monotonic_s()
        removals = planned.plan.volume_removals
        known = self._volume_removal_sent_at_s
        due = [
            removal
            for removal in removals
            if now_s - known.get(removal, -math.inf) >= VOLUME_REMOVAL_RETRY_S
        ]
        if due:
            response = await self._commit_txn(
                Txn(fences_of(planned.snapshot, self._term.fence), ())
            )
            if isinstance(response, Conflict):
                return self._classify_conflict(response)
        for removal in due:
            self._streams.remove_volumes(removal.node_id, removal.project, removal.names)
        self._volume_removal_sent_at_s = {
            removal: known.get(removal, now_s) for removal in removals
        }
        self._volume_removal_sent_at_s |= dict.fromkeys(due, now_s)
        return _CommitResult.DONE

    async def _commit_batch(
        self, planned: RoundPlan, batch: WriteBatch, outcome: _CommittedChanges
    ) -> _CommitResult:
        """Commit one batch, note its result, and send its assignments."""
        fences = fences_of(planned.snapshot, self._term.fence)
        values = {put.key: put.value for put in batch.operations if isinstance(put, Put)}
        for assignment in batch.assignments:
            key = assignment_key(assignment.node_id)
            self._mirror.expect_assignment_write(key, values[key], assignment)
        response = await self._commit_txn(batch.build_txn(fences, outcome.mod_revisions_by_key))
        outcome.store_revision = response.revision
        if isinstance(response, Conflict):
            return self._classify_conflict(response)
        for operation in batch.operations:
            outcome.mod_revisions_by_key[operation.key] = StoreRevision(
                0
            )  # gone, unless it was put
        outcome.mod_revisions_by_key.update(dict.fromkeys(batch.put_keys, response.revision))
        outcome.committed_steps += batch.steps
        self._metrics.observe_tasks(**_action_counts(batch.steps))
        self.replaced_tasks.record_steps(
            planned.snapshot, planned.observed, batch.steps, self._clock.unix_s()
        )
        for step in batch.steps:
            outcome.new_volume_pins.update(
                {VolumeKey(p.project, p.volume): p for _, p in step.volume_pins}
            )
        written = [replace(stored, mod_revision=response.revision) for stored in batch.assignments]
        await self._push_assignments(planned, written, outcome)
        return _CommitResult.DONE

    async def _push_assignments(
        self, planned: RoundPlan, written: list[Assignment], outcome: _CommittedChanges
    ) -> None:
        if written:
            stored = [c.verdict for c in planned.plan.verdicts if isinstance(c, StoreVerdict)]
            rollouts = {v.service: v for v in stored if isinstance(v, RolloutVerdict)}
            snapshot = planned.snapshot
            if replaced := {v.node_id: v for v in stored if isinstance(v, ReplacedSlots)}:
                snapshot = replace(snapshot, replaced_slots={**snapshot.replaced_slots, **replaced})
            await self._dispatcher.push_committed_assignments(
                snapshot, written, outcome.new_volume_pins, rollouts
            )

    async def _commit_txn(self, txn: Txn) -> Committed | Conflict:
        """Commit; if the response is lost, wait until the mirror shows the result, then raise."""
        start_s, before = self._clock.monotonic_s(), self._mirror.revision
        try:
            response = await self._store.commit(txn)
        except AmbiguousWrite:
            reading = await self._store.get(LEADER_KEY)
            await self._wait_for_mirror(reading.revision)
            raise
        self._metrics.observe_commit(self._clock.monotonic_s() - start_s)
        if isinstance(response, Committed) and txn.operations:
            # An empty transaction returns the store's newest revision, which no mirror may ever
            # see.
            self._committed_revision = response.revision
        self._mirror.check_for_restore(response.revision, before)
        return response

    def _classify_conflict(self, conflict: Conflict) -> _CommitResult:
        """Return whether a conflict means that this scheduler no longer leads."""
        fence = self._term.fence
        for item in conflict.current_items:
            if item.key == fence.key and item.create_revision == fence.revision:
                return _CommitResult.CONFLICT
        return _CommitResult.LEADERSHIP_LOST

    async def _wait_for_mirror(self, revision: StoreRevision) -> None:
        """Wait at most `MIRROR_CATCH_UP_TIMEOUT_S` until the mirror reaches a revision."""
        try:
            async with asyncio.timeout(MIRROR_CATCH_UP_TIMEOUT_S):
                await self._mirror.wait_revision(revision)
        except TimeoutError:
            self._log.warning("mirror is behind", revision=revision)

    def _draft_events(self, planned: RoundPlan) -> None:
        """Queue the events of what was requested and reported since the last round."""
        snapshot = planned.snapshot
        drafts = [*self._unstored_events]
        if self._previous_snapshot is not None:
            drafts += desired_state_events(self._previous_snapshot, snapshot)
            drafts += verdict_events(self._previous_snapshot, snapshot)
            drafts += run_events(self._previous_snapshot, snapshot)
        drafts += list_recovery_events(self._previous_snapshot, snapshot)
        drafts += node_condition_events(snapshot, self._streams.take_condition_changes())
        now_s, attempts = self._clock.monotonic_s(), planned.observed.attempts
        drafts += self._task_failure_events.collect_new_events(
            attempts, self._dirty_projects.slot_of, now_s, self._streams.read_clock()
        )
        drafts += self._replaced_container_events.collect_new_events(snapshot, planned.observed)
        pending, fresh = pending_reasons_and_events(planned, self._pending_reasons)
        if _have_all_nodes_connected(planned):
            drafts += fresh
            self._pending_reasons = {**self._pending_reasons_outside_scope(snapshot), **pending}
        self._previous_snapshot, self._unstored_events = snapshot, drafts

    def _build_event_puts(
        self, snapshot: Snapshot, of_steps: Sequence[EventDraft] = ()
    ) -> tuple[Put, ...]:
        """Return the writes of the queued events, which are dated so that a retry repeats none."""
        limited, now_unix_s = limit_drafts(self._unstored_events), self._clock.unix_s()
        self._unstored_events = [
            replace(draft, unix_s=now_unix_s) if draft.unix_s is None else draft
            for draft in limited
        ]
        return event_puts(
            snapshot.events,
            [*limited, *of_steps],
            now_unix_s=now_unix_s,
            events_max=snapshot.cluster.limits.events_max,
            projects=snapshot.projects,
        )

    def _pending_reasons_outside_scope(self, snapshot: Snapshot) -> dict[SlotKey, Reason]:
        """Return the pending slots that this round did not plan, of services that still exist."""
        planned_services = self._round_scope.services
        assert planned_services is not None, "a round has a scope"
        return {
            slot: reason
            for slot, reason in self._pending_reasons.items()
            if slot.service_key not in planned_services and slot.service_key in snapshot.services
        }

    def _merge_notes(self, planned: RoundPlan) -> dict[str, tuple[Reason, ...]]:
        """Return the notes of this plan, and those of services that it did not cover."""
        planned_services = self._round_scope.services
        assert planned_services is not None, "a round has a scope"
        others = planned.snapshot.services.keys() - planned_services
        kept = {service_display_name(key) for key in others} & self._notes_by_subject.keys()
        notes = {subject: self._notes_by_subject[subject] for subject in kept}
        for note in planned.plan.notes:
            notes[note.subject] = (*notes.get(note.subject, ()), note.reason)
        return notes | self._failing_projects.notes_by_service()


def _have_all_nodes_connected(planned: RoundPlan) -> bool:
    """Return whether every node has connected; until then, lack of capacity is not reported."""
    nodes = planned.observed.nodes
    return all(node_id in nodes and nodes[node_id].info for node_id in planned.snapshot.nodes)


def _round_status(
    planned: RoundPlan,
    outcome: _CommittedChanges,
    clock: Clock,
    start_s: float,
    conflicts: int,
    reason: str,
) -> RoundStatus:
    return RoundStatus(
        clock.unix_s(),
        clock.monotonic_s() - start_s,
        **_action_counts(outcome.committed_steps),
        unplaced=planned.unplaced_count,
        conflicts=conflicts,
        reason=reason,
    )


def _action_counts(steps: Sequence[AssignmentStep]) -> dict[str, int]:
    """Return the numbers of tasks created, stopped and moved."""
    done = Counter(type(step.action) for step in steps)
    return {"created": done[CreateTask], "stopped": done[StopTask], "moved": done[MoveTask]}


def _add_log_fields(
    line: SummaryLogLine, planned: RoundPlan, status: RoundStatus, outcome: _CommittedChanges
) -> None:
    """Add what was committed, and the size of the plan, to the log line."""
    line.add(
        **planned.plan.log_fields(),
        created=status.created,
        stopped=status.stopped,
        moved=status.moved,
        forgotten=sum(isinstance(step.action, ForgetTask) for step in outcome.committed_steps),
        unplaced=status.unplaced,
        conflicts=status.conflicts,
        revision=outcome.store_revision,
    )
