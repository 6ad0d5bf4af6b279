"""The leader's memory of what nodes reported in one term, and of their conditions.

Everything in it comes from nodes' streams and is sent again on every new stream; nothing is stored.
The newest attempt of each task is kept; (attempt, state) only grows, so a late report of an earlier
state is dropped. The end of a stream proves nothing: reports stay as they were, and the node's
condition tells how much they are worth.

Times are on the leader's monotonic clock (`now_s`), except `since_unix_s`, which users read, and
the times of attempts, which are on its wall clock, whatever the node's shows (`attempt_times`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.model import (
    AttemptReport,
    AttemptState,
    Fault,
    FaultKind,
    NodeCondition,
    NodeInfo,
    NodeUsage,
    ReachKind,
    TaskUsage,
    WitnessEvidence,
)
from dray.names import NodeId, TaskId
from dray.node_messages import (
    AssignmentResult,
    AttemptReports,
    EvidenceReport,
    FaultReport,
    Goodbye,
    GoodbyeKind,
    GrantRequest,
    Hello,
    NodeVolume,
    OrphanReport,
    PullProgress,
    RequestReport,
    Up,
    UsageReport,
    VolumeReport,
)
from dray.scheduler.nodes.core.attempt_times import by_own_clock, shift_time, shift_times
from dray.scheduler.nodes.core.conditions import (
    SILENT_NEEDED,
    WITNESSES_NEEDED,
    Evidence,
    Finding,
    Stream,
    StreamKind,
    find_mass_loss,
    node_condition,
)
from dray.scheduler.nodes.core.traffic import Traffic
from dray.scheduler.planning.reconcile.inputs.observed import NodeObservation, Observed
from dray.scheduler.planning.reconcile.inputs.situation import SINGLETON_MARGIN_S
from dray.sharded_map import ShardedMap
from dray.views import Orphan

__all__ = [
    "EARLIER_MAX",
    "JUDGE_COMPLETE_S",
    "JUDGE_EARLIEST_S",
    "JUDGE_LATEST_S",
    "LATELY_S",
    "LOSSY_S",
    "ConditionChange",
    "Observations",
]

JUDGE_COMPLETE_S: Final = 0.5  # a new leader judges no node earlier, and then only with all others
JUDGE_EARLIEST_S: Final = 3.0  # with half of them
JUDGE_LATEST_S: Final = 15.0
ASKS_WITHIN_S: Final = 3.0  # a node with singletons asks every second for their grants
AWAY_S: Final = 3.0  # a node whose stream only broke is back by then
CLONE_KEPT_S: Final = 90.0  # a refused copy calls again within 30 s
EARLIER_MAX: Final = 9  # earlier attempts of one task that are kept beside its newest
UNHEARD_MAX: Final = 16  # nodes that are named before they are judged
LATELY_S: Final = 60.0  # how long a node counts as recently ready
LOSSY_S: Final = 300.0  # after a false alarm the network is taken to lose packets for so long
_LOST: Final = frozenset({StreamKind.LOST, StreamKind.REBOOTING, StreamKind.NONE})
_NO_GOODBYE: Final = Goodbye(GoodbyeKind.RESTART)  # the same as no goodbye: only evidence counts
_AFTER: Final = {
    GoodbyeKind.RESTART: StreamKind.LOST,
    GoodbyeKind.SHUTDOWN: StreamKind.LEFT,
    GoodbyeKind.REBOOT: StreamKind.REBOOTING,
}


@dataclass(frozen=True, slots=True)
class ConditionChange:
    """A change of a node's condition."""

    node_id: NodeId
    before: NodeCondition
    after: NodeCondition


@dataclass(slots=True)
class _Node:
    """What is known about one node in this term."""

    stream: Stream
    condition: NodeCondition = NodeCondition.UNKNOWN
    since_unix_s: float = 0.0
    ready_at_s: float | None = None
    life: int = 0
    info: NodeInfo | None = None
    usage: NodeUsage | None = None
    task_usage: dict[TaskId, TaskUsage] = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()
    clone: Fault | None = None
    goodbye: Goodbye | None = None
    refused: str = ""
    tasks: set[TaskId] = field(default_factory=set)
    has_all: bool = False
    orphans: tuple[Orphan, ...] = ()
    volumes: dict[str, NodeVolume] = field(default_factory=dict)
    has_all_volumes: bool = False
    pulls: tuple[PullProgress, ...] = ()
    unread: str = ""
    granted_at_s: float = 0.0
    lapses_unix_s: float = 0.0
    has_lapsed: bool = False
    is_catching_up: bool = False
    engine_away_since_unix_s: float = 0.0
    seen: NodeObservation | None = None
    """The cached result of `observation`; None: something has changed since."""

    @property
    def is_leaving(self) -> bool:
        """Whether it announced that it leaves for good."""
        return self.goodbye is not None and self.goodbye.kind is GoodbyeKind.SHUTDOWN

    def observation(self) -> NodeObservation:
        """Return what planning sees of the node."""
        if self.seen is None:
            self.seen = NodeObservation(
                self.condition,
                self.since_unix_s,
                self.info,
                self.usage,
                self.faults if self.clone is None else (*self.faults, self.clone),
                is_leaving=self.is_leaving,
                has_all_attempts=self.has_all,
                volumes=frozenset(self.volumes),
                volume_keys={name: (each.project, each.key) for name, each in self.volumes.items()},
                has_all_volumes=self.has_all_volumes,
                unread=self.unread,
                refused=self.refused,
                lapses_unix_s=self.lapses_unix_s,
                has_lapsed=self.has_lapsed,
                is_catching_up=self.is_catching_up,
                engine_away_since_unix_s=self.engine_away_since_unix_s,
            )
        return self.seen


class Observations:
    """What nodes reported in one term. Its one writer is the loop that reads the streams."""

    def __init__(self, started_s: float, expected: Iterable[NodeId] = ()) -> None:
        """Start a term.

        Args:
            started_s: When it began.
            expected: Registered nodes that were not down when it began. Until they have had time to
                connect they count as recently ready, so that a leader that is cut off from most of
                them holds back.
        """
        self.traffic = Traffic()
        self._started_s = started_s
        self._expected = frozenset(expected)
        self._nodes: dict[NodeId, _Node] = {}
        self._up: set[NodeId] = set()
        # Ready, with a live stream, and reached by all: nearly all nodes, nearly always. Any event
        # takes a node out of this set, so that `judge` only has to look at the others.
        self._settled: set[NodeId] = set()
        self._attempts: ShardedMap[TaskId, AttemptReport] = ShardedMap()
        self._usage: ShardedMap[TaskId, TaskUsage] = ShardedMap()
        self._earlier: dict[TaskId, tuple[AttemptReport, ...]] = {}
        self._findings: dict[NodeId, dict[NodeId, Finding]] = {}
        self._missed: dict[
            NodeId, set[NodeId]
        ] = {}  # by target: the reporters that do not reach it
        self._asking: dict[NodeId, float] = {}  # nodes with singletons: when they last asked
        self._clones: dict[NodeId, float] = {}  # when a copy of each node last called
        self._clock_steps = 0
        self._is_clock_set_back = False
        self._may_judge = False
        self._false_alarm_at_s = -math.inf
        self._few_since_s: float | None = None
        self._half_since_s: float | None = None

    # ---- streams

    def connected(self, hello: Hello, now_s: float) -> None:
        """Note a node's new stream; a new life starts without the reports of the last one."""
        node = self._node(hello.node.node_id)
        if hello.node.life != node.life:
            node.clone, node.has_all, node.refused = None, False, ""
        self._note_up(hello.node.node_id, node, now_s)
        node.life, node.info = hello.node.life, hello.node
        node.unread = ""
        node.goodbye = None
        node.is_catching_up = bool(node.tasks)
        self._asking.pop(hello.node.node_id, None)
        self._forget_reporter(hello.node.node_id)

    def lost(self, node_id: NodeId, now_s: float) -> None:
        """Note that a node's stream ended, as its goodbye said, or does not answer."""
        node = self._node(node_id)
        if node.stream.kind is not StreamKind.UP:
            return
        goodbye = node.goodbye or _NO_GOODBYE
        node.stream = Stream(_AFTER[goodbye.kind], now_s)
        self._up.discard(node_id)
        self._unsettle(node_id, now_s)

    def answered(self, node_id: NodeId, now_s: float) -> None:
        """Note a message on a stream that was considered lost: it is up again."""
        node = self._node(node_id)
        if node.stream.kind is StreamKind.LOST:
            self._note_up(node_id, node, now_s)

    def is_up(self, node_id: NodeId) -> bool:
        """Return whether a node's stream is up."""
        return node_id in self._up

    def leaving(self) -> list[NodeId]:
        """Return the connected nodes that announced that they leave for good, by id."""
        return sorted(
            node_id
            for node_id, node in self._nodes.items()
            if node.is_leaving and node_id in self._up
        )

    def has_all(self, node_id: NodeId) -> bool:
        """Return whether a node has reported all its attempts in its current life."""
        node = self._nodes.get(node_id)
        return node is not None and node.has_all

    def life(self, node_id: NodeId) -> int:
        """Return the life that a node's last stream named; 0: it had none."""
        node = self._nodes.get(node_id)
        return node.life if node else 0

    def info(self, node_id: NodeId) -> NodeInfo | None:
        """Return what a node last reported about itself in this term, or None."""
        node = self._nodes.get(node_id)
        return node.info if node else None

    def note_clone(self, node_id: NodeId, message: str, now_unix_s: float) -> None:
        """Note that another daemon uses a node's id; kept while that keeps calling."""
        node = self._node(node_id)
        self._clones[node_id] = now_unix_s
        if node.clone is None:
            node.seen = None
            node.clone = Fault(FaultKind.CLONE, now_unix_s, message)

    def forget_clones(self, now_unix_s: float) -> None:
        """End the faults of nodes whose copy has not called for `CLONE_KEPT_S`."""
        for node_id, called_unix_s in tuple(self._clones.items()):
            if abs(now_unix_s - called_unix_s) >= CLONE_KEPT_S:
                del self._clones[node_id]
                if (node := self._nodes.get(node_id)) is not None:
                    node.clone, node.seen = None, None

    def shift_clock(self, step_s: float) -> None:
        """Keep all ages as they are: the leader's wall clock was set forward by `step_s`."""
        self._clock_steps += 1
        self._is_clock_set_back = step_s < 0
        for node in self._nodes.values():
            node.since_unix_s = shift_time(node.since_unix_s, step_s)
            node.lapses_unix_s = shift_time(node.lapses_unix_s, step_s)
            node.engine_away_since_unix_s = shift_time(node.engine_away_since_unix_s, step_s)
            node.seen = None
        for task_id, report in self._attempts.view().items():
            self._attempts.put(task_id, shift_times(report, step_s))
        self._earlier = {
            task_id: tuple(shift_times(report, step_s) for report in reports)
            for task_id, reports in self._earlier.items()
        }

    def note_unread(self, node_id: NodeId, why: str) -> bool:
        """Note that a report of a node cannot be read; return whether it is the first one.

        Earlier reports stay as they were. The note is kept until the node's next stream.
        """
        node = self._node(node_id)
        is_news = not node.unread
        if is_news:
            node.unread, node.seen = why, None
        return is_news

    def granted(self, node_id: NodeId, asked_at_s: float) -> None:
        """Note that singletons of a node may run, by a request that was received then."""
        self._node(node_id).granted_at_s = asked_at_s

    def forget(self, node_id: NodeId) -> None:
        """Forget a node that was removed from the registry."""
        node = self._nodes.pop(node_id, None)
        self._asking.pop(node_id, None)
        self._up.discard(node_id)
        self._settled.discard(node_id)
        for task_id in node.tasks if node else ():
            self._drop_attempt(task_id)
        self.traffic.forget(node_id)
        self._findings.pop(node_id, None)
        self._missed.pop(node_id, None)
        self._forget_reporter(node_id)

    # ---- reports

    def take(self, node_id: NodeId, message: Up, now_s: float, now_unix_s: float) -> bool:
        """Take a report of a node whose stream is up.

        Args:
            node_id: The node.
            message: The report.
            now_s: The leader's monotonic clock.
            now_unix_s: The leader's wall clock.

        Returns:
            Whether a round should be made: tasks, faults, volumes or capacity have changed.
        """
        node = self._node(node_id)
        if not isinstance(message, EvidenceReport | GrantRequest | RequestReport):
            node.seen = None
        match message:
            case AttemptReports():
                return self._take_attempts(node, message, now_unix_s)
            case UsageReport():
                return self._take_usage(node, message)
            case RequestReport():
                self.traffic.take(node_id, message.routes, now_s)
                return False
            case FaultReport():
                has_changed = node.faults != message.faults
                node.faults = message.faults
                is_away = any(fault.kind is FaultKind.DOCKER_AWAY for fault in message.faults)
                since_unix_s = node.engine_away_since_unix_s or now_unix_s
                node.engine_away_since_unix_s = since_unix_s if is_away else 0.0
                return has_changed
            case EvidenceReport():
                self._take_evidence(node_id, message, now_s)
                return False
            case Goodbye():
                node.goodbye = message
                return True
            case AssignmentResult():
                return self._take_result(node, message)
            case OrphanReport():
                node.orphans = message.orphans
                return False
            case VolumeReport():
                return self._take_volumes(node, message)
            case GrantRequest():
                self._asking.pop(node_id, None)
                if message.claims:
                    self._asking[node_id] = now_s
                return False
            case _:
                return False

    def suspects(self, now_s: float) -> list[NodeId]:
        """Return the nodes with a live stream that may not be there any more, by id.

        Some reporter does not reach them, or they no longer ask for the grants of their singletons.
        """
        missed = {
            node_id
            for node_id in self._missed
            if any(each.reach is not ReachKind.ANSWERED for each in self._current(node_id))
        }
        late = {each for each, at_s in self._asking.items() if now_s - at_s > ASKS_WITHIN_S}
        return sorted(each for each in missed | late if self.is_up(each))

    def is_surely_silent(self, node_id: NodeId) -> bool:
        """Return whether nothing at all comes back from a node to `SILENT_NEEDED` witnesses."""
        return self._is_silent(node_id, SILENT_NEEDED)

    def unheard(self) -> frozenset[NodeId]:
        """Return the nodes from which nothing comes back to others at the moment.

        That is no verdict yet: it only tells whom to ask last. Of many at once none is named: then
        it is rather the network, and each look would take long.
        """
        missed = [
            node_id
            for node_id in self._missed
            if node_id in self._nodes and self._nodes[node_id].condition is not NodeCondition.DOWN
        ]
        if len(missed) > UNHEARD_MAX:
            return frozenset()
        return frozenset(
            node_id
            for node_id in missed
            if self._is_silent(
                node_id, max(1, min(WITNESSES_NEEDED, len(self._up) - self.is_up(node_id)))
            )
        )

    # ---- conditions

    def judge(
        self, registered: Collection[NodeId], now_s: float, now_unix_s: float
    ) -> tuple[ConditionChange, ...]:
        """Judge every registered node again; return the changes of condition, by node id."""
        known = frozenset(registered)
        self._note_times(known, now_s)
        lost_together = find_mass_loss(self._silent_since(known), len(known), now_s)
        changes = []
        for node_id in sorted(known - self._settled):
            node = self._node(node_id)
            after = self._judged(node_id, node, now_s, is_one_of_many=node_id in lost_together)
            if after is NodeCondition.READY:
                node.ready_at_s = now_s
                if node_id not in self._missed:
                    self._settled.add(node_id)
            if after is not node.condition:
                changes.append(ConditionChange(node_id, node.condition, after))
                node.condition, node.since_unix_s, node.seen = after, now_unix_s, None
        return tuple(changes)

    def lapse(
        self, registered: Collection[NodeId], now_s: float, now_unix_s: float
    ) -> list[NodeId]:
        """Return the nodes on which no singleton runs any more, since this look.

        They are out of reach, and what they were granted has run out: in this term, or before it.
        """
        lapsed = []
        for node_id in sorted(frozenset(registered) - self._settled - self._up):
            node = self._node(node_id)
            over_at_s = max(node.granted_at_s, self._started_s) + SINGLETON_MARGIN_S
            over_at_s = max(over_at_s, node.stream.since_s + AWAY_S)
            if not node.lapses_unix_s:
                node.lapses_unix_s, node.seen = now_unix_s + over_at_s - now_s, None
            if now_s >= over_at_s and not node.has_lapsed:
                node.has_lapsed, node.seen = True, None
                lapsed.append(node_id)
        return lapsed

    def is_calm(self, registered: frozenset[NodeId]) -> bool:
        """Return whether time alone changes nothing: every node is ready, and reached by all."""
        return self._may_judge and not self._missed and registered <= self._settled

    def observed(self) -> Observed:
        """Return an immutable view of nodes and attempts for planning."""
        nodes = {node_id: node.seen or node.observation() for node_id, node in self._nodes.items()}
        return Observed(
            nodes,
            self._attempts.view(),
            self.traffic.by_revision(),
            self._clock_steps,
            self._is_clock_set_back,
            self.usage(),
        )

    def usage(self) -> Mapping[TaskId, TaskUsage]:
        """Return an immutable view of the tasks' usage; an absent task is unknown."""
        return self._usage.view()

    def earlier(self) -> dict[TaskId, tuple[AttemptReport, ...]]:
        """Return the earlier attempts of tasks that restarted in this term, newest first.

        At most `EARLIER_MAX` for each task.
        """
        return dict(self._earlier)

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return the findings of reporters that do not reach a node; by target, then reporter."""
        return tuple(
            self._findings[target][reporter].evidence
            for target in sorted(self._missed)
            for reporter in sorted(self._missed[target])
        )

    def orphans(self) -> dict[NodeId, tuple[Orphan, ...]]:
        """Return the containers that no assignment explains, by node."""
        return {node_id: node.orphans for node_id, node in self._nodes.items() if node.orphans}

    def pulls(self) -> dict[NodeId, tuple[PullProgress, ...]]:
        """Return the images that are being pulled, by node."""
        return {node_id: node.pulls for node_id, node in self._nodes.items() if node.pulls}

    # ---- inside

    def _node(self, node_id: NodeId) -> _Node:
        node = self._nodes.get(node_id)
        if node is None:
            node = self._nodes[node_id] = _Node(Stream(StreamKind.NONE, self._started_s))
        return node

    def _note_up(self, node_id: NodeId, node: _Node, now_s: float) -> None:
        node.stream, node.seen = Stream(StreamKind.UP, now_s), None
        node.lapses_unix_s, node.has_lapsed = 0.0, False
        self._up.add(node_id)

    def _take_attempts(self, node: _Node, message: AttemptReports, now_unix_s: float) -> bool:
        has_changed = message.is_complete and (node.is_catching_up or not node.has_all)
        node.pulls = message.pulls
        listed = {report.task_id for report in message.attempts}
        gone = set(message.forgotten_tasks)
        if message.is_complete:
            node.has_all, node.is_catching_up = True, False
            gone |= node.tasks - listed
        for task_id in gone:
            has_changed |= task_id in node.tasks
            node.tasks.discard(task_id)
            self._drop_attempt(task_id)
        for said in message.attempts:
            last = self._attempts.get(said.task_id)
            if last is not None and (said.attempt, said.state) < (last.attempt, last.state):
                continue
            report = by_own_clock(said, last, message.sent_unix_s, now_unix_s)
            node.tasks.add(report.task_id)
            if report != last:
                if last is not None and last.attempt < report.attempt:
                    self._note_earlier(last)
                self._attempts.put(report.task_id, report)
                has_changed |= _matters(last, report)
        return has_changed

    def _note_earlier(self, last: AttemptReport) -> None:
        """Keep an attempt that another one has followed: its end explains the restart."""
        earlier = (last, *self._earlier.get(last.task_id, ()))
        self._earlier[last.task_id] = earlier[:EARLIER_MAX]

    def _drop_attempt(self, task_id: TaskId) -> None:
        self._attempts.drop(task_id)
        self._earlier.pop(task_id, None)
        self._usage.drop(task_id)

    def _take_usage(self, node: _Node, message: UsageReport) -> bool:
        node.usage = message.node or node.usage
        if message.is_complete:
            for task_id in set(node.task_usage) - {each.task_id for each in message.tasks}:
                del node.task_usage[task_id]
                self._usage.drop(task_id)
        for usage in message.tasks:
            if usage.task_id in node.tasks:
                node.task_usage[usage.task_id] = usage
                self._usage.put(usage.task_id, usage)
        if node.info is None or message.capacity in (None, node.info.capacity):
            return False
        assert message.capacity is not None
        node.info = replace(node.info, capacity=message.capacity)
        return True

    def _take_evidence(self, reporter: NodeId, message: EvidenceReport, now_s: float) -> None:
        if any(self._is_false_alarm(reporter, each) for each in message.evidence):
            self._false_alarm_at_s = now_s
        if message.is_complete:
            self._forget_reporter(reporter)
        for each in message.evidence:
            if each.target == reporter:
                continue
            finding = Finding(each, now_s - each.since_s)
            self._findings.setdefault(each.target, {})[reporter] = finding
            if each.reach is ReachKind.ANSWERED:
                self._unmiss(each.target, reporter)
            else:
                self._missed.setdefault(each.target, set()).add(reporter)
                self._unsettle(each.target, now_s)

    def _is_false_alarm(self, reporter: NodeId, found: WitnessEvidence) -> bool:
        """Return whether a reporter hears the same life of a node that it had found silent."""
        before = self._findings.get(found.target, {}).get(reporter)
        return (
            before is not None
            and (before.reach, found.reach) == (ReachKind.SILENT, ReachKind.ANSWERED)
            and before.evidence.target_life == found.target_life
        )

    def _take_result(self, node: _Node, message: AssignmentResult) -> bool:
        refused = "" if message.is_accepted else message.reason or "no reason given"
        has_changed = node.refused != refused
        node.refused = refused
        return has_changed

    def _take_volumes(self, node: _Node, message: VolumeReport) -> bool:
        before = (set(node.volumes), node.has_all_volumes)
        node.has_all_volumes |= message.is_complete
        if message.is_complete:
            node.volumes = {}
        for name in message.gone:
            node.volumes.pop(name, None)
        node.volumes |= {volume.name: volume for volume in message.volumes}
        return (set(node.volumes), node.has_all_volumes) != before

    def _forget_reporter(self, reporter: NodeId) -> None:
        for target in [target for target, by in self._findings.items() if reporter in by]:
            del self._findings[target][reporter]
            self._unmiss(target, reporter)
            if not self._findings[target]:
                del self._findings[target]

    def _unsettle(self, node_id: NodeId, now_s: float) -> None:
        """Let `judge` look at a node again, which was ready until now."""
        if node_id in self._settled:
            self._settled.discard(node_id)
            self._nodes[node_id].ready_at_s = now_s

    def _is_silent(self, node_id: NodeId, witnesses: int) -> bool:
        """Return whether so many witnesses hear nothing from a node, and nobody hears anything.

        Who thinks that it is cut off itself is no witness.
        """
        if len(self._missed.get(node_id, ())) < witnesses:
            return False
        found = self._current(node_id)
        silent = sum(each.reach is ReachKind.SILENT and not each.evidence.cut_off for each in found)
        return silent >= witnesses and all(each.reach is ReachKind.SILENT for each in found)

    def _unmiss(self, target: NodeId, reporter: NodeId) -> None:
        missed_by = self._missed.get(target, set())
        missed_by.discard(reporter)
        if not missed_by:
            self._missed.pop(target, None)

    def _current(self, target: NodeId) -> tuple[Finding, ...]:
        """Return the findings of reporters with a live stream about a node's newest life."""
        found = [
            each
            for reporter, each in self._findings.get(target, {}).items()
            if self.is_up(reporter)
        ]
        life = max([self.life(target), *(each.evidence.target_life for each in found)])
        return tuple(each for each in found if each.evidence.target_life == life)

    def _note_times(self, registered: frozenset[NodeId], now_s: float) -> None:
        """Note since when reporters are few, and since when half of the nodes are connected."""
        age_s, up = now_s - self._started_s, len(self._up)
        has_half = 2 * up >= len(registered)
        if not self._may_judge:
            self._may_judge = (
                age_s >= JUDGE_LATEST_S
                or (age_s >= JUDGE_EARLIEST_S and has_half)
                or (age_s >= JUDGE_COMPLETE_S and has_half and self._has_all(registered))
            )
        if not has_half:
            self._half_since_s = None
        elif self._half_since_s is None:
            self._half_since_s = now_s
        is_few = 2 * up < self._lately_ready(registered, now_s)
        if not is_few:
            self._few_since_s = None
        elif self._few_since_s is None:
            self._few_since_s = now_s

    def _has_all(self, registered: frozenset[NodeId]) -> bool:
        """Return whether every node that was not down has connected, or is surely silent."""
        expected = self._expected & registered
        return bool(expected) and all(
            node_id in self._up or self.is_surely_silent(node_id) for node_id in expected
        )

    def _lately_ready(self, registered: frozenset[NodeId], now_s: float) -> int:
        is_early = now_s - self._started_s <= LATELY_S
        left = 0
        for node_id in registered - self._settled:
            node = self._nodes.get(node_id)
            ready_at_s = None if node is None else node.ready_at_s
            is_lately = ready_at_s is not None and now_s - ready_at_s <= LATELY_S
            left += is_lately or (is_early and node_id in self._expected)
        return len(registered & self._settled) + left

    def _silent_since(self, registered: frozenset[NodeId]) -> dict[NodeId, float]:
        """Return when the nodes were last ready from which peers now hear nothing at all."""
        since_s = {}
        for node_id in self._missed.keys() & registered:
            node = self._node(node_id)
            # A stream is found lost a moment after the probes fail: until then it takes more proof.
            witnesses = WITNESSES_NEEDED if node_id in self._up else 1
            if node.goodbye is not None or not self._is_silent(node_id, witnesses):
                continue
            if node.ready_at_s is not None:
                since_s[node_id] = node.ready_at_s
            elif node_id in self._expected:
                since_s[node_id] = self._started_s
        return since_s

    def _judged(
        self, node_id: NodeId, node: _Node, now_s: float, *, is_one_of_many: bool
    ) -> NodeCondition:
        is_up, up = node_id in self._up, len(self._up)
        if is_up and node_id not in self._missed:
            return NodeCondition.READY
        evidence = Evidence(
            up - is_up,
            self._current(node_id),
            self._may_judge,
            self._few_since_s,
            self._half_since_s,
            is_lossy=now_s - self._false_alarm_at_s < LOSSY_S,
            is_one_of_many=is_one_of_many,
        )
        after = node_condition(node.stream, evidence, now_s)
        was_down = node.condition is NodeCondition.DOWN and node.stream.kind in _LOST
        if was_down and after is NodeCondition.UNKNOWN:
            return NodeCondition.DOWN  # its peers have forgotten it, which does not make it alive
        return after


def _matters(last: AttemptReport | None, report: AttemptReport) -> bool:
    """Return whether a round should be made for a new report of a task.

    Not for how far it has come before it runs: five such reports a start would cost the leader more
    than the start itself.
    """
    is_new = report.attempt > 1 if last is None else report.attempt > last.attempt
    return is_new or report.state >= AttemptState.RUNNING or bool(report.reason)
