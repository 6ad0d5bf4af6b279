"""Exposes the current leader, and the leader's in-memory state, to the API and node services."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping

from dray.addresses import parse_host_port
from dray.clock import Clock
from dray.errors import InvalidRequest, NotLeader
from dray.model import Epoch, NodeCondition, ServiceKey, SlotKey, StoreRevision
from dray.names import NodeId, SchedulerId, TaskId
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.planning.reasons import Reason
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, WallClock
from dray.scheduler.state.core.interfaces import LeaderInfo, LeaderState
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.mirror import StoreCache
from dray.views import RoundStatus, ServiceScaling, Task


def continue_planner_time(mirror: StoreCache, clock: Clock) -> WallClock:
    """Return how a new leader's wall clock relates to the time of the stored timers."""
    if mirror.timers.is_empty:
        return UNSET_CLOCK
    wall_unix_s, boottime_s = clock.unix_s(), clock.boottime_s()
    stored_ahead_s = mirror.snapshot.clock_ahead_ms / 1000
    ahead_s = mirror.timers.choose_offset_s(wall_unix_s, boottime_s, stored_ahead_s)
    now_unix_s = PlannerTime(wall_unix_s - ahead_s)
    known_for_s = boottime_s - mirror.timers.listed_at_s
    previous = WallClock(stored_ahead_s, known_since_unix_s=now_unix_s - known_for_s)
    return previous.with_offset(ahead_s, now_unix_s, is_new_leader=True)


class SchedulerLeadership:
    """The `Leadership` of one scheduler. `begin_term` and `end_term` mark its own terms.

    Attributes:
        describe_arrivals: Returns `LeaderState.image_arrivals`.
    """

    def __init__(self, mirror: StoreCache, scheduler_id: SchedulerId) -> None:
        """Start as a scheduler that does not lead."""
        self.describe_arrivals: Callable[[], Mapping[tuple[NodeId, str], str]] = dict
        self._mirror = mirror
        self._scheduler_id = scheduler_id
        self._streams: NodeStreams | None = None
        self._leader_state: LeaderState | None = None
        self._last_round: RoundStatus | None = None
        self._pending_reasons: Mapping[SlotKey, Reason] = {}
        self._notes_by_subject: Mapping[str, tuple[Reason, ...]] = {}
        self._planned_revision: StoreRevision | None = None
        self._planning_problems: tuple[str, ...] = ()
        self._tasks: TaskIndex | None = None
        self._replaced_tasks: Mapping[ServiceKey, tuple[Task, ...]] = {}
        self._scaling_by_service: Mapping[ServiceKey, ServiceScaling] = {}
        self._state_changed = asyncio.Event()

    def leader(self) -> LeaderInfo | None:
        """Return the leader; None: there is none, as far as this scheduler knows."""
        if not self._mirror.revision:
            return None
        current = self._mirror.snapshot.leader
        if current is None:
            return None
        record = current.record
        is_mine = record.scheduler_id == self._scheduler_id
        if is_mine and self._streams is None:
            return None  # the key is from an earlier term or process
        try:
            address = parse_host_port(record.address)
        except InvalidRequest:
            return None  # written by a newer version in another format
        return LeaderInfo(
            record.scheduler_id,
            Epoch(record.generation, current.create_revision),
            address,
            record.node_id,
            record.since_unix_s,
            record.version,
        )

    def begin_term(self, streams: NodeStreams) -> None:
        """Start a leader term with empty state."""
        self._streams = streams
        self._last_round = None
        self._pending_reasons = {}
        self._notes_by_subject = {}
        self._planned_revision = None
        self._planning_problems = ()
        self._tasks = None
        self._replaced_tasks = {}
        self._scaling_by_service = {}
        self.publish_state()

    def end_term(self) -> None:
        """End the leader term."""
        self._streams = None
        self._set_state_and_notify(None)

    def publish_state(
        self,
        last_round: RoundStatus | None = None,
        pending: Mapping[SlotKey, Reason] | None = None,
        notes: Mapping[str, tuple[Reason, ...]] | None = None,
        planned: StoreRevision | None = None,
        problems: tuple[str, ...] | None = None,
        tasks: TaskIndex | None = None,
        replaced: Mapping[ServiceKey, tuple[Task, ...]] | None = None,
    ) -> None:
        """Publish new node reports, and the results of a round if there was one.

        An argument of None keeps the previous value.

        Args:
            pending: Why slots could not be placed.
            notes: What the round skipped or postponed, by subject.
            planned: The store revision that it was planned from.
            problems: The projects and nodes that are skipped, with the reasons.
            tasks: The assigned tasks that it was planned from.
            replaced: The most recently replaced tasks, by service.
        """
        if self._streams is None:
            return
        self._last_round = last_round or self._last_round
        self._pending_reasons = self._pending_reasons if pending is None else pending
        self._notes_by_subject = self._notes_by_subject if notes is None else notes
        self._planned_revision = self._planned_revision if planned is None else planned
        self._planning_problems = self._planning_problems if problems is None else problems
        self._tasks = self._tasks if tasks is None else tasks
        self._replaced_tasks = self._replaced_tasks if replaced is None else replaced
        observations = self._streams.observations
        self._set_state_and_notify(
            LeaderState(
                observations.observed(),
                usage=observations.task_usage(),
                probe_evidence=observations.failed_probe_evidence(),
                orphans=observations.orphans(),
                image_pulls=observations.image_pulls(),
                image_arrivals=self.describe_arrivals(),
                pending_reasons=self._pending_reasons,
                planning_notes=self._notes_by_subject,
                earlier_attempts=observations.earlier_attempts(),
                last_round=self._last_round,
                planned_revision=self._planned_revision,
                problems=self._planning_problems,
                tasks=self._tasks,
                replaced_tasks=self._replaced_tasks,
                scaling=self._scaling_by_service,
                silent_nodes=observations.silent_nodes(),
                traffic=self._streams.traffic_rates(),
            )
        )

    def publish_scaling_state(self, scaling: Mapping[ServiceKey, ServiceScaling]) -> None:
        """Publish the autoscaling state of services."""
        self._scaling_by_service = scaling
        self.publish_state()

    def count_nodes_by_condition(self) -> dict[NodeCondition, int]:
        """Return the number of nodes in each condition; empty unless this scheduler leads."""
        if self._leader_state is None:
            return {}
        return Counter(node.condition for node in self._leader_state.observed.nodes.values())

    def leader_state(self) -> LeaderState | None:
        """Return the leader's in-memory state; None if this scheduler does not lead."""
        streams, memory = self._streams, self._leader_state
        if streams and memory:
            streams.read_clock()
            observations = streams.observations
            # Neither can wait for the next round: callers compute ages, and clients balance load.
            is_clock_set = observations.wall_clock != memory.observed.wall_clock
            if is_clock_set or observations.silent_nodes() != memory.silent_nodes:
                self.publish_state()
        return self._leader_state

    async def wait_for_state_change(self, after: LeaderState | None) -> LeaderState | None:
        """Return `leader_state()` once it is not `after`; None if leadership is lost."""
        while self._leader_state is after:
            await self._state_changed.wait()
        return self._leader_state

    async def remove_orphans(self, node_id: NodeId, task_ids: tuple[TaskId, ...]) -> None:
        """Tell a node to remove orphans: containers that belong to no assignment.

        Raises:
            NotLeader: Another scheduler leads.
            Unavailable: The node is not connected.
        """
        if self._streams is None:
            raise NotLeader("another scheduler leads")
        await self._streams.remove_orphans(node_id, task_ids)

    def _set_state_and_notify(self, memory: LeaderState | None) -> None:
        self._leader_state = memory
        event, self._state_changed = self._state_changed, asyncio.Event()
        event.set()
