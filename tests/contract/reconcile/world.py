"""A cluster in memory that places, carries out and reports plans.

It stands for the leader's commit and for the nodes. It decides two things only: how far a move is
carried out at once (`Moves`), and how much of a plan a commit gets through before it is cut short.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    NetworkMount,
    NodeCondition,
    NodeInfo,
    ProjectSpec,
    RequestCounts,
    ResourceReservations,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    SlotKey,
    Taint,
    TaskAssignment,
    UpdateOrder,
    string_map,
)
from dray.names import NodeId, TaskId
from dray.scheduler.planning.placement import (
    PlacementNode,
    RunningTasks,
    TaskGroup,
    build_placement_view,
    place,
)
from dray.scheduler.planning.reconcile import (
    ActionReason,
    CreateTask,
    DeleteAssignment,
    DeleteJobRun,
    DeleteVerdict,
    ForgetTask,
    MoveTask,
    NodeObservation,
    ObservedState,
    Plan,
    StopTask,
    StoreJobRun,
    StoreVerdict,
    Verdict,
    VerdictChange,
    reconcile,
)
from dray.scheduler.planning.reconcile.data.copies import pin_volume_to_node
from dray.scheduler.planning.reconcile.verdicts import store_key_of_change
from dray.scheduler.store.core.records import (
    CronVerdict,
    JobVerdict,
    NodeVerdict,
    ProjectRecord,
    Promotion,
    RolloutVerdict,
    RunVerdict,
    VolumePin,
)
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from tests.contract.placement import oracle
from tests.contract.reconcile.safety import check_plan
from tests.support.builders import (
    EPOCH,
    CountingIds,
    a_node,
    a_placement_node,
    a_snapshot,
    an_info,
    node_id,
)

__all__ = ["ROUNDS_MAX", "Moves", "World"]

ROUNDS_MAX = 60  # a slot needs four: stop, reported end, creation, forgetting; one after another
ROUND_S = 10.0  # longer than a rollout watches its tasks


class Moves(enum.Enum):
    """How far a move is carried out at once; both are allowed."""

    IN_STEPS = 1
    """STOP_FIRST only stops the old task, START_FIRST only makes the new one."""
    IN_ONE_COMMIT = 2
    """The old one is told to stop in the commit that makes the new one."""


@dataclass(slots=True)
class World:
    """Some nodes, what they should run, and what was last heard of it.

    Attributes:
        services: What is asked for.
        capacities: Every node by number, as placement sees it without its tasks.
        tasks: Assignments by number of the node.
        conditions: What the leader holds nodes to be; absent: unknown.
        attempts: What was reported; absent: unknown.
        lapses: When singletons end on nodes that are out of reach; absent: they are not.
        reservations: What a task of each service takes, of removed ones too.
        moves: How moves are carried out.
        vips: Whose an address is.
        mounts: Network file systems by number of the node.
        requests: What proxies have counted, by service and revision.
        promotions: What people have said of updates, by project.
        ids: Where ids come from.
        volumes: Names of the volumes that nodes report; None: that node has not reported yet.
        catching_up: Numbers of nodes that have reconnected, and not reported their tasks again.
        hung_since: Since when engines have not responded, by number of the node.
    """

    services: dict[ServiceKey, ServiceRecord]
    capacities: Mapping[int, PlacementNode]
    tasks: dict[int, list[TaskAssignment]] = field(default_factory=dict)
    conditions: dict[int, NodeCondition] = field(default_factory=dict)
    attempts: dict[TaskId, AttemptReport] = field(default_factory=dict)
    lapses: dict[int, float] = field(default_factory=dict)
    reservations: Mapping[ServiceKey, ResourceReservations] = field(default_factory=dict)
    moves: Moves = Moves.IN_STEPS
    now_unix_s: float = 1_000.0
    drained: set[int] = field(default_factory=set)
    removed: set[int] = field(default_factory=set)
    labels: dict[int, dict[str, str]] = field(default_factory=dict)
    taints: dict[int, tuple[Taint, ...]] = field(default_factory=dict)
    stored: dict[str, Verdict] = field(default_factory=dict)
    revisions: dict[tuple[ServiceKey, ServiceRevision], ServiceRecord] = field(default_factory=dict)
    vips: dict[str, ServiceKey] = field(default_factory=dict)
    mounts: dict[int, tuple[NetworkMount, ...]] = field(default_factory=dict)
    requests: dict[ServiceKey, dict[ServiceRevision, RequestCounts]] = field(default_factory=dict)
    promotions: dict[str, tuple[Promotion, ...]] = field(default_factory=dict)
    ids: CountingIds = field(default_factory=CountingIds)
    volumes: dict[int, set[str] | None] = field(default_factory=dict)
    catching_up: set[int] = field(default_factory=set)
    hung_since: dict[int, float] = field(default_factory=dict)
    has_complete_reports: bool = False  # the nodes have reported all their attempts

    @classmethod
    def of(cls, *records: ServiceRecord, nodes: int = 3) -> World:
        """Return a world of roomy, ready nodes that run nothing yet."""
        numbers = range(1, nodes + 1)
        return cls(
            {ServiceKey(each.project, each.spec.name): each for each in records},
            {number: a_placement_node(number) for number in numbers},
            {number: [] for number in numbers},
            dict.fromkeys(numbers, NodeCondition.READY),
        )

    def snapshot(self) -> Snapshot:
        """Return what is stored."""
        snapshot = a_snapshot(self.services.values(), self.tasks)
        verdicts = list(self.stored.values())
        return replace(
            snapshot,
            revisions=dict(self.revisions),
            nodes={
                node_id(number): a_node(
                    number,
                    labels=self.labels.get(number),
                    taints=self.taints.get(number, ()),
                    availability=Availability.DRAIN
                    if number in self.drained
                    else Availability.ACTIVE,
                )
                for number in self.capacities
                if number not in self.removed
            },
            rollouts={each.service: each for each in verdicts if isinstance(each, RolloutVerdict)},
            job_verdicts={each.slot: each for each in verdicts if isinstance(each, JobVerdict)},
            node_verdicts={
                each.node_id: each for each in verdicts if isinstance(each, NodeVerdict)
            },
            volume_pins={
                VolumeKey(each.project, each.volume): each
                for each in verdicts
                if isinstance(each, VolumePin)
            },
            vips=self.vips,
            projects={
                name: ProjectRecord(ProjectSpec(name), promotions=promotions)
                for name, promotions in self.promotions.items()
            },
            cron_verdicts={
                each.service: each for each in verdicts if isinstance(each, CronVerdict)
            },
            run_verdicts={
                (each.job, each.run.number): each
                for each in verdicts
                if isinstance(each, RunVerdict)
            },
        )

    def observed(self) -> ObservedState:
        """Return what is known of the nodes."""
        nodes = {
            node_id(number): NodeObservation(
                condition,
                0.0,
                self._info(number),
                volumes=frozenset(self.volumes.get(number) or ()),
                has_reported_all_volumes=self.volumes.get(number, ()) is not None,
                singleton_lease_expiry_unix_s=self.lapses.get(number, 0.0),
                has_singleton_lease_expired=0.0 < self.lapses.get(number, 0.0) <= self.now_unix_s,
                has_reported_all_attempts=self.has_complete_reports,
                is_catching_up=number in self.catching_up,
                engine_unresponsive_since_unix_s=self.hung_since.get(number, 0.0),
            )
            for number, condition in self.conditions.items()
            if number not in self.removed
        }
        return ObservedState(nodes, dict(self.attempts), dict(self.requests))

    def _info(self, number: int) -> NodeInfo:
        info, mounts = an_info(number), self.mounts.get(number, ())
        return replace(info, capacity=replace(info.capacity, mounts=mounts))

    def plan(self) -> Plan:
        """Return a plan for the state as it is, after its safety was checked."""
        snapshot, observed = self.snapshot(), self.observed()
        given_before = len(self.ids.given)
        plan = reconcile(snapshot, observed, self.now_unix_s, self.ids)
        check_plan(snapshot, observed, plan, self.ids.given[given_before:])
        return plan

    def carry_out(self, plan: Plan, actions_max: int | None = None) -> list[SlotKey]:
        """Carry out a plan, or only its first actions; return the slots that found no node."""
        actions = plan.actions if actions_max is None else plan.actions[:actions_max]
        for change in plan.verdicts if actions_max is None else plan.verdicts[:actions_max]:
            self._conclude(change)
        for action in actions:
            if isinstance(action, StopTask):
                self._stop(action.node_id, action.task_id)
            elif isinstance(action, ForgetTask):
                self._forget(action.node_id, action.task_id)
        begun = [action for action in actions if isinstance(action, CreateTask | MoveTask)]
        needing = []
        for action in begun:
            if isinstance(action, MoveTask) and self._only_stops(action):
                self._stop(action.old_node_id, action.old_task_id)
            else:
                needing.append(action)
        where = self._place(needing)
        pinned: dict[VolumeKey, int] = {}  # by the first task of this round that mounts it
        for action in needing:
            number = where.get(action.slot)
            if number is None:
                continue
            if any(pinned.get(key, number) != number for key in action.pins):
                del where[action.slot]
                continue
            for key in set(action.pins) - pinned.keys():
                pinned[key] = number
                pin = pin_volume_to_node(self.snapshot(), key, node_id(number), self.now_unix_s)
                self._conclude(StoreVerdict(pin, "its task goes there"))
            self._begin(action, number)
        return [action.slot for action in needing if action.slot not in where]

    def report(self) -> None:
        """Let every node that is not down do what it is told, and say so."""
        listed = {task.task_id for tasks in self.tasks.values() for task in tasks}
        self.attempts = {key: value for key, value in self.attempts.items() if key in listed}
        for number, tasks in self.tasks.items():
            if number in self.removed or self.conditions.get(number) is NodeCondition.DOWN:
                continue
            self.conditions[number] = NodeCondition.READY
            for task in tasks:
                state = AttemptState.STOPPED if task.stop else AttemptState.RUNNING
                self.attempts[task.task_id] = AttemptReport(task.task_id, 1, state)

    def settle(self) -> list[SlotKey]:
        """Plan, carry out and report until nothing changes; return the slots without a node."""
        for _ in range(ROUNDS_MAX):
            plan = self.plan()
            before = self._state()
            unplaced = self.carry_out(plan)
            self.check_room()
            self.report()
            self.now_unix_s += ROUND_S
            if self._state() == before:
                assert len(unplaced) == len(plan.actions), f"nothing comes of {plan.actions}"
                return unplaced
        raise AssertionError(f"no rest after {ROUNDS_MAX} rounds: {plan.actions}")

    def live(self) -> Counter[SlotKey]:
        """Return how many tasks each slot has that are not told to stop."""
        return Counter(
            task.slot for tasks in self.tasks.values() for task in tasks if not task.stop
        )

    def wanted(self) -> set[SlotKey]:
        """Return the slots that are asked for."""
        return {
            SlotKey(key.project, key.service, number)
            for key, record in self.services.items()
            for number in range(1, record.spec.mode.replicas + 1)
        }

    def all_tasks(self) -> list[TaskAssignment]:
        """Return the tasks of all assignments."""
        return [task for number in sorted(self.tasks) for task in self.tasks[number]]

    def check_room(self) -> None:
        """Assert that no node was given more than it has, tasks that are ending included.

        Worlds start within their capacity.
        """
        view = build_placement_view([self._placement_node(number) for number in self.capacities])
        assert (view.free >= 0).all(), f"over-committed: {view.free.tolist()}"

    def _state(self) -> object:
        tasks = {number: sorted(map(repr, listed)) for number, listed in self.tasks.items()}
        return tasks, dict(self.conditions), dict(self.attempts), dict(self.stored)

    def _only_stops(self, action: MoveTask) -> bool:
        is_in_steps = self.moves is Moves.IN_STEPS
        is_stop_first = action.order is UpdateOrder.STOP_FIRST
        return is_in_steps and is_stop_first and not self._is_gone(action.old_node_id)

    def _begin(self, action: CreateTask | MoveTask, number: int) -> None:
        task = TaskAssignment(action.task_id, action.slot, action.service_revision, EPOCH)
        self.tasks[number].append(task)
        if not isinstance(action, MoveTask):
            return
        if self._is_gone(action.old_node_id):
            is_failover = action.reason is ActionReason.NODE_DOWN
            if not is_failover or action.order is UpdateOrder.STOP_FIRST:
                self._forget(action.old_node_id, action.old_task_id)
        elif self.moves is Moves.IN_ONE_COMMIT:
            self._stop(action.old_node_id, action.old_task_id)

    def _conclude(self, change: VerdictChange) -> None:
        """Store or remove one verdict; of removed nodes the empty assignment is forgotten."""
        key = store_key_of_change(change)
        match change:
            case StoreVerdict(verdict):
                self.stored[key] = verdict
            case DeleteVerdict():
                self.stored.pop(key, None)
            case StoreJobRun(record):
                self.services[ServiceKey(record.project, record.spec.name)] = record
            case DeleteJobRun(record):
                del self.services[ServiceKey(record.project, record.spec.name)]
            case DeleteAssignment(gone):
                assert self.tasks.pop(self._number(gone)) == []

    def _place(self, actions: list[CreateTask | MoveTask]) -> dict[SlotKey, int]:
        alike: dict[tuple[object, ...], list[CreateTask | MoveTask]] = {}
        for action in actions:
            kind = (action.slot.service_key, action.pinned_to, action.household, action.among)
            alike.setdefault(kind, []).append(action)
        groups = tuple(
            TaskGroup(
                (key := first.slot.service_key),
                self.services[key].spec,
                tuple(action.slot for action in (first, *others)),
                self.services[key].spec.mode.replicas,
                first.pinned_to,
                colocation_group=first.household,
                allowed_nodes=first.among,
            )
            for first, *others in alike.values()
        )
        nodes = [self._placement_node(number) for number in self.capacities]
        result = place(build_placement_view(nodes), groups)
        oracle.check(nodes, groups, result)
        return {placed.slot: self._number(placed.node_id) for placed in result.placed}

    def _placement_node(self, number: int) -> PlacementNode:
        counts = Counter(task.slot.service_key for task in self.tasks.get(number, []))
        shares = tuple(
            RunningTasks(key, count, self._reservations(key)) for key, count in counts.items()
        )
        is_ready = (
            self.conditions.get(number) is NodeCondition.READY
            and number not in self.drained | self.removed | self.hung_since.keys()
        )
        return replace(
            self.capacities[number],
            is_schedulable=is_ready,
            running_tasks=shares,
            labels=string_map(self.labels.get(number, {})),
            taints=self.taints.get(number, ()),
        )

    def _reservations(self, key: ServiceKey) -> ResourceReservations:
        if key in self.reservations:
            return self.reservations[key]
        record = self.services.get(key)
        return record.spec.task.reservations if record else ResourceReservations()

    def _is_gone(self, of: NodeId) -> bool:
        number = self._number(of)
        return number in self.removed or self.conditions.get(number) is NodeCondition.DOWN

    def _number(self, of: NodeId) -> int:
        return next(number for number in self.capacities if node_id(number) == of)

    def _stop(self, of: NodeId, task: TaskId) -> None:
        tasks = self.tasks[self._number(of)]
        self.tasks[self._number(of)] = [
            replace(each, stop=True) if each.task_id == task else each for each in tasks
        ]

    def _forget(self, of: NodeId, task: TaskId) -> None:
        tasks = self.tasks[self._number(of)]
        self.tasks[self._number(of)] = [each for each in tasks if each.task_id != task]
