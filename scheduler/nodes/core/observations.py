"""Holds the leader's in-memory view of nodes: their reports and conditions during one term.

Nothing here is stored; nodes resend everything on each new stream. The newest attempt of each task
is kept. (attempt, state) only grows, so a late report of an earlier state is dropped. The end of a
stream proves nothing: its reports are kept, and the node's condition says how far to trust them.

Times are on the leader's monotonic clock (`now_s`). Those that end in `unix_s` are in planner time,
to which the times of attempts are converted (`attempt_times`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.mesh import is_mesh_address
from dray.cluster.node_messages import (
    AssignmentResult,
    AttemptReports,
    EncryptionReport,
    EvidenceReport,
    FaultReport,
    Goodbye,
    GoodbyeKind,
    GrantRequest,
    Hello,
    IngressReport,
    KeptVolumeReport,
    LayerReport,
    OrphanReport,
    PullProgress,
    RequestReport,
    Up,
    UsageReport,
    VolumeReport,
)
from dray.cluster.port_reports import PortReport
from dray.model import (
    AttemptReport,
    AttemptState,
    Fault,
    FaultKind,
    NodeCondition,
    NodeInfo,
    ReachKind,
    TaskUsage,
    WitnessEvidence,
)
from dray.names import NodeId, TaskId
from dray.scheduler.nodes.core.attempt_times import to_leader_clock
from dray.scheduler.nodes.core.conditions import (
    MASS_FAILURE_VERDICT_DELAY_S,
    WITNESSES_NEEDED,
    WITNESSES_NEEDED_FOR_SILENCE,
    PeerEvidence,
    ProbeFinding,
    StreamKind,
    StreamStatus,
    ZoneMonitor,
    find_mass_failure,
    judge_host,
    list_probing_peers,
    node_condition,
)
from dray.scheduler.nodes.core.node_state import NodeState
from dray.scheduler.planning.reconcile.inputs.observed import (
    ConditionChange,
    ObservedState,
)
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, ObservedAttempt
from dray.scheduler.state.core.traffic import RATE_WINDOW_S, TrafficAggregator
from dray.scheduler.store.core.planner_time import NO_TIME, PlannerTime
from dray.utils.sharded_map import ShardedMap
from dray.views import EntryReport, FloatingReport, Orphan

WARMUP_ALL_CONNECTED_S: Final = (
    0.5  # earliest verdict of a new leader, if all nodes are accounted for
)
WARMUP_HALF_CONNECTED_S: Final = 3.0  # if half of the nodes are connected
WARMUP_MAX_S: Final = 15.0
LEASE_REQUEST_TIMEOUT_S: Final = 3.0  # a node with singletons renews their leases every second
RECONNECT_GRACE_S: Final = 3.0  # a node whose stream merely broke reconnects by then
STREAM_LOSS_DELAY_S: Final = 1.2  # from an unanswered ping until the stream counts as lost
CLONE_FAULT_TTL_S: Final = 90.0  # a refused clone reconnects within 30 s
EARLIER_ATTEMPTS_MAX: Final = 9  # earlier attempts of one task that are kept beside its newest
SILENT_NODES_MAX: Final = 16  # with more silent nodes than this, none is reported early
RECENTLY_READY_WINDOW_S: Final = 60.0  # how long a node counts as recently ready
LOSSY_NETWORK_PERIOD_S: Final = (
    300.0  # after a false alarm, the network counts as lossy for this long
)
_LOST_STREAM_KINDS: Final = frozenset({StreamKind.LOST, StreamKind.REBOOTING, StreamKind.NONE})
_CONDITIONS_WITHOUT_DAEMON: Final = frozenset(
    {NodeCondition.AGENT_DOWN, NodeCondition.STALLED, NodeCondition.DOWN}
)
_NO_GOODBYE: Final = Goodbye(GoodbyeKind.RESTART)  # the same as no goodbye: only evidence counts
_STREAM_KIND_AFTER_GOODBYE: Final = {
    GoodbyeKind.RESTART: StreamKind.LOST,
    GoodbyeKind.SHUTDOWN: StreamKind.LEFT,
    GoodbyeKind.REBOOT: StreamKind.REBOOTING,
}


class Observations:
    """The node reports of one leader term. Only the loop that reads the streams writes here."""

    def __init__(self, started_s: float, expected: Iterable[NodeId] = ()) -> None:
        """Start a term.

        Args:
            expected: Registered nodes that were not down when it began. Until they have had time to
                connect they count as recently ready, so that a leader that is cut off from most of
                them holds back.
        """
        self.traffic = TrafficAggregator()
        self.zones = ZoneMonitor()
        self._term_started_s = started_s
        self.earlier_lease_extension_s = 0.0  # of singleton leases from earlier leaders
        self._expected_nodes = frozenset(expected)
        self._nodes: dict[NodeId, NodeState] = {}
        self.key_change_count = 0  # of reports with new WireGuard keys, for polling loops
        self._connected_nodes: set[NodeId] = set()
        # Nodes that are ready, connected and reached by all peers: normally all of them. Any event
        # removes a node from this set, so that `update_conditions` only examines the others.
        self._stable_nodes: set[NodeId] = set()
        self._attempts: ShardedMap[TaskId, ObservedAttempt] = ShardedMap()
        self._usage_by_task: ShardedMap[TaskId, TaskUsage] = ShardedMap()
        self._earlier_attempts: dict[TaskId, tuple[ObservedAttempt, ...]] = {}
        self._findings_by_target: dict[NodeId, dict[NodeId, ProbeFinding]] = {}
        self._failed_probers_by_target: dict[
            NodeId, set[NodeId]
        ] = {}  # by target: the reporters that do not reach it
        self._lease_requested_at_s: dict[NodeId, float] = {}  # by node with singletons
        self._clone_seen_unix_s: dict[NodeId, PlannerTime] = {}  # a clone's last connection
        self.wall_clock = UNSET_CLOCK
        self._is_warmup_over = False
        self._false_alarm_at_s = -math.inf
        self._few_reporters_since_s: float | None = None
        self._half_connected_since_s: float | None = None

    # ---- streams

    def record_connected(self, hello: Hello, now_s: float) -> None:
        """Record a node's new stream; a new incarnation must report everything again."""
        node = self._get_or_add_node(hello.node.node_id)
        if hello.node.life != node.incarnation:
            node.clone_fault, node.has_all_attempts, node.assignment_refusal = None, False, ""
        self._mark_connected(hello.node.node_id, node, now_s)
        node.incarnation, node.info = hello.node.life, hello.node
        node.decode_error = node.version_gap = ""
        node.goodbye = node.encryption = None
        # It reports these again on every stream.
        node.kept_volumes = node.service_ports = node.cached_observation = None
        node.busy_ports, node.layers = (), None
        node.entry = node.floating = None
        node.is_catching_up = bool(node.tasks)
        self._lease_requested_at_s.pop(hello.node.node_id, None)
        self._forget_reporter(hello.node.node_id)

    def record_stream_lost(self, node_id: NodeId, now_s: float) -> None:
        """Note that a node's stream ended, as its goodbye said, or does not answer."""
        node = self._get_or_add_node(node_id)
        if node.stream.kind is not StreamKind.UP:
            return
        goodbye = node.goodbye or _NO_GOODBYE
        node.stream = StreamStatus(_STREAM_KIND_AFTER_GOODBYE[goodbye.kind], now_s)
        self._connected_nodes.discard(node_id)
        self._mark_unstable(node_id, now_s)
        if node_id in self._failed_probers_by_target:  # the findings may be older than the failure
            self.zones.record_silence(node_id, now_s - STREAM_LOSS_DELAY_S, now_s)

    def record_stream_activity(self, node_id: NodeId, now_s: float) -> None:
        """Note a message on a stream that was considered lost: it is up again."""
        node = self._get_or_add_node(node_id)
        self.zones.record_contact(node_id, now_s)
        if node.stream.kind is StreamKind.LOST:
            self._mark_connected(node_id, node, now_s)

    def is_connected(self, node_id: NodeId) -> bool:
        """Return whether a node's stream is up."""
        return node_id in self._connected_nodes

    def condition_of(self, node_id: NodeId) -> NodeCondition:
        """Return a node's condition as of the last tick."""
        node = self._nodes.get(node_id)
        return node.condition if node else NodeCondition.UNKNOWN

    def disconnected_for_s(self, node_id: NodeId, now_s: float) -> float | None:
        """Return the time since a node's stream was lost; None: it is up, or never was."""
        node = self._nodes.get(node_id)
        if node is None or node.stream.kind in (StreamKind.UP, StreamKind.NONE):
            return None
        return now_s - node.stream.since_s

    def leaving_nodes(self) -> list[NodeId]:
        """Return the connected nodes that announced that they leave permanently, sorted by id."""
        return sorted(
            node_id
            for node_id, node in self._nodes.items()
            if node.is_leaving and node_id in self._connected_nodes
        )

    def has_all_attempts(self, node_id: NodeId) -> bool:
        """Return whether a node has reported all its attempts in its current incarnation."""
        node = self._nodes.get(node_id)
        return node is not None and node.has_all_attempts

    def incarnation_of(self, node_id: NodeId) -> int:
        """Return the incarnation number from a node's last stream; 0 if it had none."""
        node = self._nodes.get(node_id)
        return node.incarnation if node else 0

    def node_info(self, node_id: NodeId) -> NodeInfo | None:
        """Return what a node last reported about itself in this term, or None."""
        node = self._nodes.get(node_id)
        return node.info if node else None

    def get_encryption_report(self, node_id: NodeId) -> EncryptionReport | None:
        """Return a node's last report about encryption on its newest stream."""
        node = self._nodes.get(node_id)
        return node.encryption if node else None

    def record_too_old(self, node_id: NodeId, message: str) -> None:
        """Record that a node was refused for its release, until it connects."""
        node = self._get_or_add_node(node_id)
        node.version_gap, node.cached_observation = message, None

    def record_clone_fault(self, node_id: NodeId, message: str, now_unix_s: PlannerTime) -> None:
        """Record a fault for a node whose id another daemon uses, while that keeps connecting."""
        node = self._get_or_add_node(node_id)
        self._clone_seen_unix_s[node_id] = now_unix_s
        if node.clone_fault is None:
            node.cached_observation = None
            node.clone_fault = Fault(FaultKind.CLONE, self.wall_clock.to_date(now_unix_s), message)

    def expire_clone_faults(self, now_unix_s: PlannerTime) -> None:
        """Clear the faults of nodes whose clone has not connected for `CLONE_FAULT_TTL_S`."""
        for node_id, called_unix_s in tuple(self._clone_seen_unix_s.items()):
            if now_unix_s - called_unix_s >= CLONE_FAULT_TTL_S:
                del self._clone_seen_unix_s[node_id]
                if (node := self._nodes.get(node_id)) is not None:
                    node.clone_fault, node.cached_observation = None, None

    def record_unreadable_report(self, node_id: NodeId, reason: str) -> bool:
        """Note that a report of a node cannot be read; return whether it is the first one.

        Earlier reports stay as they were. The note is kept until the node's next stream.
        """
        node = self._get_or_add_node(node_id)
        is_first = not node.decode_error
        if is_first:
            node.decode_error, node.cached_observation = reason, None
        return is_first

    def record_lease_granted(self, node_id: NodeId, asked_at_s: float) -> None:
        """Record that a node got singleton leases, for a request received at `asked_at_s`."""
        node = self._get_or_add_node(node_id)
        node.lease_granted_at_s = max(node.lease_granted_at_s, asked_at_s)

    def forget_node(self, node_id: NodeId) -> None:
        """Forget a node that was removed from the registry."""
        node = self._nodes.pop(node_id, None)
        self._lease_requested_at_s.pop(node_id, None)
        self._connected_nodes.discard(node_id)
        self._stable_nodes.discard(node_id)
        for task_id in node.tasks if node else ():
            self._drop_attempt(task_id)
        self.traffic.forget_node(node_id)
        self._findings_by_target.pop(node_id, None)
        self._failed_probers_by_target.pop(node_id, None)
        self._forget_reporter(node_id)

    # ---- reports

    def apply_report(
        self, node_id: NodeId, message: Up, now_s: float, now_unix_s: PlannerTime
    ) -> bool:
        """Apply a report from a node whose stream is up.

        Args:
            now_s: The leader's monotonic clock.

        Returns:
            Whether a round should be made: tasks, faults, volumes or capacity have changed.
        """
        node = self._get_or_add_node(node_id)
        if not isinstance(message, EvidenceReport | GrantRequest | RequestReport):
            node.cached_observation = None
        match message:
            case AttemptReports():
                return self._apply_attempts(node, message, now_unix_s)
            case UsageReport():
                return self._apply_usage(node, message)
            case RequestReport():
                self.traffic.add_report(node_id, message.routes, now_s)
                return False
            case FaultReport():
                return self._apply_faults(node, message, now_s, now_unix_s)
            case EvidenceReport():
                self._apply_evidence(node_id, message, now_s)
                return False
            case AssignmentResult():
                return self._apply_assignment_result(node, message)
            case EncryptionReport():
                self.key_change_count += not node.encryption or node.encryption.keys != message.keys
                node.encryption = message
                return False
            case VolumeReport():
                return self._apply_volumes(node, message)
            case GrantRequest():
                self._lease_requested_at_s.pop(node_id, None)
                if message.claims:
                    self._lease_requested_at_s[node_id] = now_s
                return False
            case _:
                return self._store_report(node, message)

    def _store_report(self, node: NodeState, message: Up) -> bool:
        """Store a report that only replaces the last one; return whether it calls for a round."""
        match message:
            case Goodbye():
                node.goodbye = message
                return True
            case OrphanReport():
                node.orphans = message.orphans
                return False
            case IngressReport():
                node.routes = {item.service: item for item in message.services}
                node.ingress_error = message.error
                return True
            case PortReport():
                node.service_ports = {item.service: item for item in message.services}
                node.busy_ports = message.busy_ports
                node.default_port_address = message.default_address
                return True
            case EntryReport():
                node.entry = message
                return True
            case FloatingReport():
                node.floating = message
                return True
            case KeptVolumeReport():
                node.kept_volumes = message
                return True
            case LayerReport():
                node.layers = message.tasks
                return True
            case _:
                return False

    def suspected_nodes(self, now_s: float) -> list[NodeId]:
        """Return the connected nodes that may have failed, sorted by id.

        A reporter cannot reach them, they have stopped renewing their singleton leases, or their
        zone is in doubt.
        """
        missed = {
            node_id
            for node_id in self._failed_probers_by_target
            if any(
                finding.reach is not ReachKind.ANSWERED
                for finding in self._current_findings(node_id)
            )
        }
        late = {
            node_id
            for node_id, at_s in self._lease_requested_at_s.items()
            if now_s - at_s > LEASE_REQUEST_TIMEOUT_S
        }
        return sorted(self._connected_nodes & {*missed, *late, *self.zones.iter_nodes_in_doubt()})

    def is_confirmed_silent(self, node_id: NodeId) -> bool:
        """Return whether `WITNESSES_NEEDED_FOR_SILENCE` witnesses get no response from a node."""
        return self._is_silent(node_id, WITNESSES_NEEDED_FOR_SILENCE)

    def silent_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that currently do not respond to their peers' probes.

        This is no verdict; it only says which nodes to try last. If many are silent, none is
        returned: the network is the likelier cause, and checking them all would be slow.
        """
        missed = [
            node_id
            for node_id in self._failed_probers_by_target
            if node_id in self._nodes and self._nodes[node_id].condition is not NodeCondition.DOWN
        ]
        if len(missed) > SILENT_NODES_MAX:
            return frozenset()
        return frozenset(
            node_id
            for node_id in missed
            if self._is_silent(
                node_id,
                max(
                    1,
                    min(WITNESSES_NEEDED, len(self._connected_nodes) - self.is_connected(node_id)),
                ),
            )
        )

    # ---- conditions

    def update_conditions(
        self, registered: Collection[NodeId], now_s: float, now_unix_s: PlannerTime
    ) -> tuple[ConditionChange, ...]:
        """Judge every registered node again; return the changes of condition, by node id."""
        known = frozenset(registered)
        self._update_timers(known, now_s)
        lost_together = find_mass_failure(self._silent_since(known), len(known), now_s)
        changes = []
        for node_id in sorted(known - self._stable_nodes):
            node = self._get_or_add_node(node_id)
            after = self._compute_condition(
                node_id, node, now_s, is_one_of_many=node_id in lost_together
            )
            if after is NodeCondition.READY:
                node.last_ready_at_s = now_s
                if node_id not in self._failed_probers_by_target:
                    self._stable_nodes.add(node_id)
            if node.cut_off_zone and self.zones.is_outage_over(node.cut_off_zone, now_s):
                node.cut_off_zone, node.cached_observation = "", None
                if after is node.condition:
                    changes.append(ConditionChange(node_id, after, after))
            if after is not node.condition:
                zone, is_first = self._track_zone_outage(node_id, node, after, now_s)
                changes.append(ConditionChange(node_id, node.condition, after, zone, is_first))
                node.condition, node.since_unix_s, node.cached_observation = after, now_unix_s, None
        return tuple(changes)

    def update_hosts(
        self, registered: Collection[NodeId], now_s: float, now_unix_s: PlannerTime
    ) -> list[NodeId]:
        """Judge the hosts of nodes without a daemon; return those that have just fallen silent."""
        silenced: list[NodeId] = []
        ring: list[NodeId] = []
        for node_id in sorted(frozenset(registered) - self._stable_nodes - self._connected_nodes):
            node = self._get_or_add_node(node_id)
            # Peers do not probe a node that has left, so their findings are outdated.
            is_probed = node.stream.kind is not StreamKind.LEFT
            if node.condition not in _CONDITIONS_WITHOUT_DAEMON or not is_probed:
                continue
            ring = ring or sorted(self._connected_nodes)
            peers, before = list_probing_peers(ring, node_id), node.host
            findings = [f for f in self._current_findings(node_id) if f.evidence.reporter in peers]
            host = node.host = judge_host(before, findings)
            if host is not None and (before is None or before.is_up != host.is_up):
                since_unix_s = now_unix_s - (now_s - host.since_s)
                node.host_silent_since_unix_s = NO_TIME if host.is_up else since_unix_s
                node.cached_observation = None
                if before is not None and before.is_up:
                    silenced.append(node_id)
        return silenced

    def take_expired_leases(
        self, registered: Collection[NodeId], now_s: float, now_unix_s: PlannerTime
    ) -> list[NodeId]:
        """Return the nodes whose singleton leases have expired since the last call.

        They are unreachable, and any lease from this or an earlier term has run out.
        """
        expired = []
        for node_id in sorted(frozenset(registered) - self._stable_nodes - self._connected_nodes):
            node = self._get_or_add_node(node_id)
            earlier_s = self._term_started_s + self.earlier_lease_extension_s
            expires_at_s = max(node.lease_granted_at_s, earlier_s) + SINGLETON_FAILOVER_WAIT_S
            expires_at_s = max(expires_at_s, node.stream.since_s + RECONNECT_GRACE_S)
            if not node.lease_expires_unix_s:
                node.lease_expires_unix_s, node.cached_observation = (
                    now_unix_s + expires_at_s - now_s,
                    None,
                )
            if now_s >= expires_at_s and not node.has_lease_expired:
                node.has_lease_expired, node.cached_observation = True, None
                expired.append(node_id)
        return expired

    def is_stable(self, registered: frozenset[NodeId]) -> bool:
        """Return whether time alone changes nothing: every node is ready, and reached by all."""
        return (
            self._is_warmup_over
            and not self._failed_probers_by_target
            and registered <= self._stable_nodes
        )

    def observed(self) -> ObservedState:
        """Return an immutable view of nodes and attempts for planning."""
        nodes = {
            node_id: node.cached_observation or node.observation()
            for node_id, node in self._nodes.items()
        }
        return ObservedState(
            nodes,
            self._attempts.view(),
            self.traffic.counts_by_revision(),
            self.task_usage(),
            wall_clock=self.wall_clock,
        )

    def task_usage(self) -> Mapping[TaskId, TaskUsage]:
        """Return an immutable view of the tasks' usage; an absent task is unknown."""
        return self._usage_by_task.view()

    def earlier_attempts(self) -> dict[TaskId, tuple[ObservedAttempt, ...]]:
        """Return the earlier attempts of tasks that restarted in this term, newest first.

        At most `EARLIER_ATTEMPTS_MAX` for each task.
        """
        return dict(self._earlier_attempts)

    def failed_probe_evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return the findings of reporters that do not reach a node; by target, then reporter."""
        return tuple(
            self._findings_by_target[target][reporter].evidence
            for target in sorted(self._failed_probers_by_target)
            for reporter in sorted(self._failed_probers_by_target[target])
        )

    def orphans(self) -> dict[NodeId, tuple[Orphan, ...]]:
        """Return the containers that no assignment explains, by node."""
        return {node_id: node.orphans for node_id, node in self._nodes.items() if node.orphans}

    def image_pulls(self) -> dict[NodeId, tuple[PullProgress, ...]]:
        """Return the images that are being pulled, by node."""
        return {node_id: node.pulls for node_id, node in self._nodes.items() if node.pulls}

    # ---- inside

    def _get_or_add_node(self, node_id: NodeId) -> NodeState:
        node = self._nodes.get(node_id)
        if node is None:
            node = self._nodes[node_id] = NodeState(
                StreamStatus(StreamKind.NONE, self._term_started_s)
            )
        return node

    def _mark_connected(self, node_id: NodeId, node: NodeState, now_s: float) -> None:
        if (self.disconnected_for_s(node_id, now_s) or 0.0) > RATE_WINDOW_S:
            self.traffic.note_long_absence(node_id)
        if node.stream.kind is not StreamKind.NONE or now_s - self._term_started_s > WARMUP_MAX_S:
            node.reconnected_at_s = now_s
        self.zones.record_contact(node_id, now_s)
        node.stream, node.cached_observation = StreamStatus(StreamKind.UP, now_s), None
        node.lease_expires_unix_s, node.has_lease_expired = NO_TIME, False
        node.host, node.host_silent_since_unix_s = None, NO_TIME
        node.routes = None  # it may have been downgraded
        self._connected_nodes.add(node_id)

    def _apply_attempts(
        self, node: NodeState, message: AttemptReports, now_unix_s: PlannerTime
    ) -> bool:
        has_changed = message.is_complete and (node.is_catching_up or not node.has_all_attempts)
        node.pulls = message.pulls
        if node.started_kept_tasks != message.started_kept_tasks:
            node.started_kept_tasks, node.cached_observation = message.started_kept_tasks, None
            has_changed = True
        listed = {report.task_id for report in message.attempts}
        gone = set(message.forgotten_tasks)
        if message.is_complete:
            node.has_all_attempts, node.is_catching_up = True, False
            gone |= node.tasks - listed
        for task_id in gone:
            has_changed |= task_id in node.tasks
            node.tasks.discard(task_id)
            self._drop_attempt(task_id)
        for reported in message.attempts:
            last = self._attempts.get(reported.task_id)
            # After a rollback, a node's first report has its container's number as the attempt.
            is_renumbered = message.is_complete and last is not None and last.container_number
            is_late = last and (reported.attempt, reported.state) < (last.attempt, last.state)
            if is_late and not is_renumbered:
                continue
            report = to_leader_clock(reported, last, message.sent_unix_s, now_unix_s)
            node.tasks.add(report.task_id)
            if report != last:
                if last is not None and last.attempt < report.attempt:
                    self._keep_earlier_attempt(last)
                self._attempts.put(report.task_id, report)
                has_changed |= _needs_scheduling_round(last, report)
        return has_changed

    def _keep_earlier_attempt(self, last: ObservedAttempt) -> None:
        """Keep an attempt that another one has followed: its end explains the restart."""
        earlier = (last, *self._earlier_attempts.get(last.task_id, ()))
        self._earlier_attempts[last.task_id] = earlier[:EARLIER_ATTEMPTS_MAX]

    def _drop_attempt(self, task_id: TaskId) -> None:
        self._attempts.drop(task_id)
        self._earlier_attempts.pop(task_id, None)
        self._usage_by_task.drop(task_id)

    def _apply_usage(self, node: NodeState, message: UsageReport) -> bool:
        node.usage = message.node or node.usage
        if message.is_complete:
            for task_id in set(node.task_usage) - {entry.task_id for entry in message.tasks}:
                del node.task_usage[task_id]
                self._usage_by_task.drop(task_id)
        for usage in message.tasks:
            if usage.task_id in node.tasks:
                node.task_usage[usage.task_id] = usage
                self._usage_by_task.put(usage.task_id, usage)
        if node.info is not None and message.missing_capabilities is not None:
            node.info = replace(node.info, missing_capabilities=message.missing_capabilities.names)
        if node.info is None or message.capacity in (None, node.info.capacity):
            return False
        assert message.capacity is not None
        node.info = replace(node.info, capacity=message.capacity)
        return True

    def _apply_faults(
        self, node: NodeState, message: FaultReport, now_s: float, now_unix_s: PlannerTime
    ) -> bool:
        known = (node.faults, node.damaged_objects, node.conflicts, node.replaced_containers)
        has_changed = FaultReport(*known, node.uncovered_programs) != message
        node.uncovered_programs = message.uncovered_programs
        node.faults, node.damaged_objects = message.faults, message.damaged_objects
        node.conflicts, node.replaced_containers = message.conflicts, message.replaced_containers
        kinds = {fault.kind for fault in message.faults}
        since_unix_s = node.engine_down_since_unix_s or now_unix_s
        node.engine_down_since_unix_s = since_unix_s if FaultKind.DOCKER_AWAY in kinds else NO_TIME
        is_late = FaultKind.DAEMON_LATE in kinds
        node.overloaded_until_s = math.inf if is_late else min(node.overloaded_until_s, now_s)
        return has_changed

    def _apply_evidence(self, reporter: NodeId, message: EvidenceReport, now_s: float) -> None:
        if any(self._is_false_alarm(reporter, entry) for entry in message.evidence):
            self._false_alarm_at_s = now_s
        if message.is_complete:
            self._forget_reporter(reporter)
        for entry in message.evidence:
            if entry.target == reporter:
                continue
            finding = ProbeFinding(entry, now_s - entry.since_s)
            self._findings_by_target.setdefault(entry.target, {})[reporter] = finding
            if entry.reach is ReachKind.ANSWERED:
                self._clear_failed_probe(entry.target, reporter)
            else:
                self._failed_probers_by_target.setdefault(entry.target, set()).add(reporter)
                self._mark_unstable(entry.target, now_s)
                is_silent = entry.reach is ReachKind.SILENT
                if is_silent and self.zones.would_raise_doubt(entry.target, finding.since_s):
                    since_s = self._failing_since_s(entry.target)
                    self.zones.record_silence(entry.target, since_s, now_s)

    def _failing_since_s(self, target: NodeId) -> float:
        """Return when the first of the reporters that do not reach a node stopped reaching it."""
        findings = self._findings_by_target[target]
        return min(findings[by].since_s for by in self._failed_probers_by_target[target])

    def _is_false_alarm(self, reporter: NodeId, evidence: WitnessEvidence) -> bool:
        """Return whether a reporter reaches the same incarnation of a node that it found silent."""
        before = self._findings_by_target.get(evidence.target, {}).get(reporter)
        return (
            before is not None
            and (before.reach, evidence.reach) == (ReachKind.SILENT, ReachKind.ANSWERED)
            and before.evidence.target_life == evidence.target_life
        )

    def _apply_assignment_result(self, node: NodeState, message: AssignmentResult) -> bool:
        refused = "" if message.is_accepted else message.reason or "no reason given"
        has_changed = node.assignment_refusal != refused
        node.assignment_refusal = refused
        return has_changed

    def _apply_volumes(self, node: NodeState, message: VolumeReport) -> bool:
        before = (dict(node.volumes), node.has_all_volumes, node.second_servers, node.host_paths)
        node.host_paths = message.host_paths
        node.second_servers = message.second_servers
        node.has_all_volumes |= message.is_complete
        if message.is_complete:
            node.volumes = {}
        for name in message.gone:
            node.volumes.pop(name, None)
        node.volumes |= {volume.name: volume for volume in message.volumes}
        return (node.volumes, node.has_all_volumes, node.second_servers, node.host_paths) != before

    def _forget_reporter(self, reporter: NodeId) -> None:
        for target in [target for target, by in self._findings_by_target.items() if reporter in by]:
            del self._findings_by_target[target][reporter]
            self._clear_failed_probe(target, reporter)
            if not self._findings_by_target[target]:
                del self._findings_by_target[target]

    def _mark_unstable(self, node_id: NodeId, now_s: float) -> None:
        """Make `update_conditions` examine a node again that was ready until now."""
        if node_id in self._stable_nodes:
            self._stable_nodes.discard(node_id)
            self._nodes[node_id].last_ready_at_s = now_s

    def _is_silent(self, node_id: NodeId, witnesses: int) -> bool:
        """Return whether at least `witnesses` peers get no response from a node, and none gets any.

        A peer that believes itself cut off is no witness.
        """
        if len(self._failed_probers_by_target.get(node_id, ())) < witnesses:
            return False
        findings = self._current_findings(node_id)
        silent = sum(
            finding.reach is ReachKind.SILENT and not finding.evidence.cut_off
            for finding in findings
        )
        return silent >= witnesses and all(
            finding.reach is ReachKind.SILENT for finding in findings
        )

    def _clear_failed_probe(self, target: NodeId, reporter: NodeId) -> None:
        missed_by = self._failed_probers_by_target.get(target, set())
        missed_by.discard(reporter)
        if not missed_by:
            self._failed_probers_by_target.pop(target, None)

    def _current_findings(self, target: NodeId) -> tuple[ProbeFinding, ...]:
        """Return the findings of connected reporters about a node's newest incarnation."""
        # If a node behind NAT misses a connected one with a fixed address, its own way is broken.
        distrusts_nat = self.is_connected(target) and not self._has_mesh_address(target)
        findings = [
            finding
            for reporter, finding in self._findings_by_target.get(target, {}).items()
            if self.is_connected(reporter)
            if finding.reach is ReachKind.ANSWERED
            or not (distrusts_nat and self._has_mesh_address(reporter))
        ]
        life = max(
            [self.incarnation_of(target), *(finding.evidence.target_life for finding in findings)]
        )
        return tuple(finding for finding in findings if finding.evidence.target_life == life)

    def _has_mesh_address(self, node_id: NodeId) -> bool:
        info = self.node_info(node_id)
        return info is not None and is_mesh_address(info.advertise_address)

    def _update_timers(self, registered: frozenset[NodeId], now_s: float) -> None:
        """Note since when reporters are few, and since when half of the nodes are connected."""
        age_s, up = now_s - self._term_started_s, len(self._connected_nodes)
        has_half = 2 * up >= len(registered)
        if not self._is_warmup_over:
            self._is_warmup_over = (
                age_s >= WARMUP_MAX_S
                or (age_s >= WARMUP_HALF_CONNECTED_S and has_half)
                or (
                    age_s >= WARMUP_ALL_CONNECTED_S
                    and has_half
                    and self._are_all_nodes_accounted_for(registered)
                )
            )
        if not has_half:
            self._half_connected_since_s = None
        elif self._half_connected_since_s is None:
            self._half_connected_since_s = now_s
        is_few = 2 * up < self._count_recently_ready(registered, now_s)
        if not is_few:
            self._few_reporters_since_s = None
        elif self._few_reporters_since_s is None:
            self._few_reporters_since_s = now_s

    def _are_all_nodes_accounted_for(self, registered: frozenset[NodeId]) -> bool:
        """Return whether every node that was not down has connected, or is surely silent."""
        expected = self._expected_nodes & registered
        return bool(expected) and all(
            node_id in self._connected_nodes or self.is_confirmed_silent(node_id)
            for node_id in expected
        )

    def _count_recently_ready(self, registered: frozenset[NodeId], now_s: float) -> int:
        is_early = now_s - self._term_started_s <= RECENTLY_READY_WINDOW_S
        unsettled_count = 0
        for node_id in registered - self._stable_nodes:
            node = self._nodes.get(node_id)
            ready_at_s = None if node is None else node.last_ready_at_s
            is_recent = ready_at_s is not None and now_s - ready_at_s <= RECENTLY_READY_WINDOW_S
            unsettled_count += is_recent or (is_early and node_id in self._expected_nodes)
        return len(registered & self._stable_nodes) + unsettled_count

    def _silent_since(self, registered: frozenset[NodeId]) -> dict[NodeId, float]:
        """Return when each node that is now silent to its peers was last ready."""
        since_s = {}
        for node_id in self._failed_probers_by_target.keys() & registered:
            node = self._get_or_add_node(node_id)
            # A stream is found lost a moment after the probes fail: until then it takes more proof.
            witnesses = WITNESSES_NEEDED if node_id in self._connected_nodes else 1
            if node.goodbye is not None or not self._is_silent(node_id, witnesses):
                continue
            if node.last_ready_at_s is not None:
                since_s[node_id] = node.last_ready_at_s
            elif node_id in self._expected_nodes:
                since_s[node_id] = self._term_started_s
        return since_s

    def _compute_condition(
        self, node_id: NodeId, node: NodeState, now_s: float, *, is_one_of_many: bool
    ) -> NodeCondition:
        is_up, up = node_id in self._connected_nodes, len(self._connected_nodes)
        if is_up and node_id not in self._failed_probers_by_target:
            return NodeCondition.READY
        findings = self._current_findings(node_id)
        evidence = PeerEvidence(
            up - is_up,
            self._age_from_reconnection(node, findings) if is_up else findings,
            self._is_warmup_over,
            self._few_reporters_since_s,
            self._half_connected_since_s,
            is_network_lossy=now_s - self._false_alarm_at_s < LOSSY_NETWORK_PERIOD_S,
            is_in_mass_failure=is_one_of_many,
            overloaded_at_s=min(node.overloaded_until_s, now_s),
        )
        after = node_condition(node.stream, evidence, now_s)
        was_down = node.condition is NodeCondition.DOWN and node.stream.kind in _LOST_STREAM_KINDS
        if was_down and after is NodeCondition.UNKNOWN:
            return NodeCondition.DOWN  # its peers have forgotten it, which does not make it alive
        is_verdict = after in (NodeCondition.DOWN, NodeCondition.UNREACHABLE)
        if is_verdict and self._is_held_with_zone(node_id, node, now_s):
            return NodeCondition.UNKNOWN
        return after

    def _is_held_with_zone(self, node_id: NodeId, node: NodeState, now_s: float) -> bool:
        """Return whether the verdict on a disconnected node waits for news of its zone."""
        if self.zones.is_recovering(node_id, now_s):
            return _is_expected_to_respond(node)
        is_early = now_s - node.stream.since_s < MASS_FAILURE_VERDICT_DELAY_S
        return is_early and self._may_be_lost_with_zone(node_id, node)

    def _age_from_reconnection(
        self, node: NodeState, findings: Iterable[ProbeFinding]
    ) -> tuple[ProbeFinding, ...]:
        """Return findings about a connected node, none older than either end's reconnection.

        After a partition, streams are back before the probes are. Without this, the failures of
        the whole partition would make healthy nodes on both sides isolated at once.
        """
        aged = []
        for finding in findings:
            reporter = self._nodes.get(finding.evidence.reporter, node)
            since_s = max(finding.since_s, node.reconnected_at_s, reporter.reconnected_at_s)
            aged.append(replace(finding, since_s=since_s))
        return tuple(aged)

    def _may_be_lost_with_zone(self, node_id: NodeId, node: NodeState) -> bool:
        """Return whether a node is silent, and so are others of its zone that should respond."""
        return _is_expected_to_respond(node) and any(
            peer.cut_off_zone or _is_expected_to_respond(peer)
            for peer in map(self._get_or_add_node, self.zones.iter_peers_in_doubt(node_id))
        )

    def _track_zone_outage(
        self, node_id: NodeId, node: NodeState, after: NodeCondition, now_s: float
    ) -> tuple[str, bool]:
        """Return the zone whose outage a change of condition is part of, and if it is the first."""
        zone = node.cut_off_zone
        if after is NodeCondition.READY:
            node.cut_off_zone = ""
            name = zone or self.zones.get_name(node_id)
            return (name, True) if self.zones.mark_returned(name, now_s) else (zone, False)
        if after is NodeCondition.DOWN and self._may_be_lost_with_zone(node_id, node):
            node.cut_off_zone, is_first = self.zones.mark_cut_off(node_id)
            return node.cut_off_zone, is_first
        return zone, False


def _is_expected_to_respond(node: NodeState) -> bool:
    """Return whether nothing is known about a node itself that would explain its silence."""
    return node.goodbye is None and node.condition not in _CONDITIONS_WITHOUT_DAEMON


def _needs_scheduling_round(last: AttemptReport | None, report: AttemptReport) -> bool:
    """Return whether a new task report should trigger a scheduling round.

    Startup progress does not: five such reports per start would cost the leader more than the start
    itself.
    """
    is_new = report.attempt > 1 if last is None else report.attempt > last.attempt
    return is_new or report.state >= AttemptState.RUNNING or bool(report.reason)
