"""Drives the leader's node streams for one term, performing the effects of `Sessions`.

It owns the clock, the outgoing message queues, and the event that triggers the next round.
Everything here runs in one event loop.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.cluster.node_messages import (
    AssignmentPush,
    Down,
    EvidenceReport,
    Goodbye,
    GrantRequest,
    Hello,
    IngressConfig,
    NodeConfig,
    Ping,
    ProjectNetwork,
    Refused,
    RefusedReason,
    Rejoin,
    ReleaseVolumes,
    RemoveOrphans,
    RemoveVolumes,
    Up,
    Welcome,
)
from dray.cluster.relay_messages import OpenRelay
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport
from dray.daemon.log import Logger
from dray.daemon.tasks import wait_for_first
from dray.errors import Unavailable
from dray.model import Epoch
from dray.names import NodeId, TaskId
from dray.scheduler.nodes.core.assignment_push import PushCache
from dray.scheduler.nodes.core.observations import Observations
from dray.scheduler.nodes.core.outbox import Outbox
from dray.scheduler.nodes.core.sessions import (
    TICK_INTERVAL_S,
    AssignmentCommitted,
    ConditionsChanged,
    Effect,
    EndStream,
    Event,
    MessageReceived,
    RoundNeeded,
    SendAssignment,
    SendMessage,
    Sessions,
    StreamClosed,
    StreamOpened,
    TimerTicked,
)
from dray.scheduler.nodes.lease_granter import SingletonLeaseGranter
from dray.scheduler.planning.reconcile.inputs.observed import ConditionChange
from dray.scheduler.planning.wall_clock import UNSET_CLOCK, WallClock
from dray.scheduler.state.core.traffic import TrafficRates
from dray.scheduler.state.core.warnings import describe_disconnected_node
from dray.scheduler.store.core.planner_time import PlannerTime
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import EntryConfig

TICK_PAUSE_FACTOR: Final = 4.0  # pause this many times as long as a tick takes, for large clusters
TICK_INTERVAL_MAX_S: Final = 0.3
IDLE_TICK_INTERVAL_S: Final = (
    1.0  # while every node is ready; bounds the delay in noticing a removal
)
# A leader that stood still for this long first reads what nodes have sent meanwhile: its findings
# have aged, and the reports that withdraw them are still unread.
STALL_MIN_S: Final = 2.0
CATCH_UP_S: Final = 1.0
CLONE_CHECK_TIMEOUT_S: Final = 3.0  # for a node to show that it runs; below the timeout of a Hello
CLOCK_STEP_MIN_S: Final = 1.0  # a smaller change of the wall clock is not treated as a step
DECODE_ERROR_CHARS_MAX: Final = 200  # characters of the error of an unreadable report
PENDING_CHANGES_MAX: Final = 20_000  # changes of condition that no round has taken yet


class NodeConnection:
    """The sending side of one stream: its unsent messages, and whether it is to end."""

    def __init__(self, stream: int) -> None:
        """Start with nothing to send."""
        self.stream_number = stream
        self.peer_host = ""  # IP address that the stream comes from
        self.last_config: NodeConfig | None = None
        self.last_ingress_config: IngressConfig | None = None
        self.last_entry_config: EntryConfig | None = None
        self.upgrade_report: UpgradeReport | None = None
        self.activity = asyncio.Event()  # set by each message of the node, and by the stream's end
        self._outbox = Outbox()
        self._has_output = asyncio.Event()
        self._final_message: Down | None = None
        self._is_ending = False

    def put(self, message: Down) -> None:
        """Add a message; a node that leaves too many unread is disconnected."""
        if not self._outbox.put(message):
            self._outbox, self._is_ending = Outbox(), True
        self._has_output.set()

    def put_assignment(self, push: AssignmentPush) -> None:
        """Add an assignment; it replaces an unsent one."""
        self._outbox.put_assignment(push)
        self._has_output.set()

    def confirm_if_held(
        self, held_digest: bytes, compute_digest: Callable[[AssignmentPush], bytes]
    ) -> None:
        """Only confirm a new stream's assignment, if it has the digest from the node's Hello."""
        self._outbox.confirm_if_held(held_digest, compute_digest)

    def end(self, message: Down | None = None) -> None:
        """Send what is unsent, then this, then nothing more."""
        if not self._is_ending:
            self._is_ending, self._final_message = True, message
            self._has_output.set()

    async def next_message(self) -> Down | None:
        """Return the next message to send, waiting for one; None: the stream is to end."""
        while True:
            message = self._outbox.pop_next()
            if message is not None:
                return message
            if self._is_ending:
                last, self._final_message = self._final_message, None
                return last
            self._has_output.clear()
            await self._has_output.wait()


class NodeStreams:
    """The streams of one term, and what nodes reported on them.

    Attributes:
        epoch: The term.
        observations: What nodes reported.
        lease_granter: Grants leases to nodes that run singletons.
        opened_stream_count: The number of streams opened so far; polling loops use it to detect new
            ones.
    """

    def __init__(
        self,
        epoch: Epoch,
        *,
        clock: Clock,
        log: Logger,
        registered: Callable[[], frozenset[NodeId]],
        expected: Iterable[NodeId] = (),
        numbers: Iterable[int] = (),
        node_name_of: Callable[[NodeId], str] = str,
        zones: Callable[[], Mapping[NodeId, str]] = dict,
        wall_clock: WallClock = UNSET_CLOCK,
    ) -> None:
        """Begin a term without streams.

        Args:
            log: Gets a line for each change of a node's condition.
            registered: Returns the ids of all registered nodes.
            expected: Nodes that were not down when the term began.
            numbers: Numbers of the streams; by default from 1.
            node_name_of: Returns a node's name for error messages; by default its id.
            zones: Returns the zones of the nodes that `registered` last returned.
        """
        self.epoch = epoch
        self.node_name_of = node_name_of
        started_s = clock.monotonic_s()
        self.observations = Observations(started_s, expected)
        self.observations.wall_clock = wall_clock
        self.lease_granter = SingletonLeaseGranter(self.observations, started_s, clock)
        self._sessions = Sessions(self.observations, started_s)
        self.upgrade_report_count = 0
        self._clock = clock
        self._log = log
        self._get_registered_nodes = registered
        self._get_zones = zones
        self.opened_stream_count = 0
        self._stream_numbers = iter(numbers) if numbers else itertools.count(1)
        self._connections: dict[int, NodeConnection] = {}
        self._round_needed = asyncio.Event()
        self._tick_needed = asyncio.Event()  # a node's condition may change
        self._condition_changes: list[ConditionChange] = []
        self._push_cache: PushCache | None = None
        self._has_term_ended = False
        self._boot_unix_s = wall_clock.to_planner_time(clock.unix_s()) - clock.boottime_s()

    async def run(self) -> None:
        """Judge nodes and ping suspects until cancelled."""
        while True:
            start_s = self._clock.monotonic_s()
            self.tick()
            took_s = self._clock.monotonic_s() - start_s
            if self._sessions.is_stable:
                await self._wait_while_idle()
            else:
                await self._clock.sleep(
                    min(max(TICK_INTERVAL_S, TICK_PAUSE_FACTOR * took_s), TICK_INTERVAL_MAX_S)
                )
                if self._clock.monotonic_s() - start_s > STALL_MIN_S:
                    await self._clock.sleep(CATCH_UP_S)

    async def _wait_while_idle(self) -> None:
        """Wait for `IDLE_TICK_INTERVAL_S`, or until something is to be judged."""
        self._tick_needed.clear()
        await wait_for_first(
            sleep_in_step(self._clock, IDLE_TICK_INTERVAL_S), self._tick_needed.wait()
        )

    def tick(self) -> None:
        """Update what changes with time alone; due every `TICK_INTERVAL_S`."""
        now_unix_s = self.read_clock()
        self.observations.expire_clone_faults(now_unix_s)
        self._handle_event(TimerTicked(self._get_registered_nodes(), now_unix_s, self._get_zones()))

    def read_clock(self) -> PlannerTime:
        """Return planner time; if the wall clock has stepped, record its new offset."""
        before_s = self._boot_unix_s + self._clock.boottime_s()
        wall_unix_s = self._clock.unix_s()
        now_unix_s = self._boot_unix_s + self._clock.boottime_s()
        wall_clock = self.observations.wall_clock
        step_s = wall_clock.to_planner_time(wall_unix_s) - now_unix_s
        # The process may have been paused between the readings.
        if abs(step_s) >= CLOCK_STEP_MIN_S + (now_unix_s - before_s):
            self._log.warning("the clock was set", duration_ms=round(step_s * 1000))
            wall_clock = wall_clock.with_offset(wall_clock.ahead_s + step_s, now_unix_s)
            self.observations.wall_clock = wall_clock
            for link in self._connections.values():
                link.put(Ping(0))  # nodes compare their clocks with each message
            self._round_needed.set()
        return wall_clock.to_planner_time(wall_unix_s)

    # ---- streams

    def open(self, hello: Hello, welcome: Welcome, push: AssignmentPush | None) -> NodeConnection:
        """Open a node's new stream.

        Raises:
            Unavailable: The term is over.
        """
        if self._has_term_ended:
            raise Unavailable("this scheduler no longer leads")
        self.opened_stream_count += 1
        link = NodeConnection(next(self._stream_numbers))
        link.last_config = welcome.config
        self._connections[link.stream_number] = link
        self._handle_event(
            StreamOpened(link.stream_number, hello, welcome, push, self.read_clock())
        )
        return link

    async def find_original_of_clone(self, node_id: NodeId, boot_id: str, address: str) -> str:
        """Detect a cloned host: return the address of another host that runs as the same node.

        A stream from another boot may be left over from before a power cut, so it must answer a
        ping. It yields to a caller that has the node's advertised address, if it does not have that
        itself.

        Args:
            node_id: The node id that the caller claims.
            address: The IP address that it calls from.

        Returns:
            The original's IP address; empty: no other host runs as this node.
        """
        link, info = self._connection_of(node_id), self.observations.node_info(node_id)
        if link is None or info is None or not boot_id or info.boot_id in ("", boot_id):
            return ""
        if address == info.advertise_address != link.peer_host:
            text = f"this host is a copy of {info.name}, which is back at {address}"
            link.end(Refused(RefusedReason.CLONE, text, retry_after_s=30.0))
            self.handle_stream_closed(link)
            return ""
        link.activity.clear()
        link.put(Ping(0))  # the pings of `Sessions` count from 1
        await wait_for_first(link.activity.wait(), self._clock.sleep(CLONE_CHECK_TIMEOUT_S))
        if not link.activity.is_set() or self._connection_of(node_id) is not link:
            return ""
        message = (
            f"a copy of this node's disk was started at {address}, and runs no tasks: run "
            "`dray leave` there, then `dray join`"
        )
        self.observations.record_clone_fault(node_id, message, self.read_clock())
        self._log.warning("copy of a node refused", node=info.name, address=address)
        self._round_needed.set()
        return info.advertise_address

    def receive(self, link: NodeConnection, message: Up) -> None:
        """Handle a message of a node."""
        link.activity.set()
        node_id = self._sessions.node_of(link.stream_number)
        if isinstance(message, GrantRequest) and node_id is not None:
            self.lease_granter.enqueue_request(node_id, link, message)
        if isinstance(message, UpgradeReport):
            link.upgrade_report = message
            self.upgrade_report_count += 1
        self._handle_event(MessageReceived(link.stream_number, message, self.read_clock()))

    def handle_unreadable_message(self, link: NodeConnection, error: Exception) -> None:
        """Note that a message of a node cannot be read; it is skipped, and the stream continues."""
        node_id = self._sessions.node_of(link.stream_number)
        reason = " ".join(str(error).split())[:DECODE_ERROR_CHARS_MAX] or type(error).__name__
        if node_id is None or not self.observations.record_unreadable_report(node_id, reason):
            return
        self._log.error("report cannot be read", node_id=node_id, exc_info=error)
        self._round_needed.set()

    def handle_stream_closed(self, link: NodeConnection) -> None:
        """Note that a stream has ended; repeating it is harmless."""
        link.end()
        link.activity.set()
        if self._connections.pop(link.stream_number, None) is not None:
            self._handle_event(StreamClosed(link.stream_number))

    def close(self, message: Down) -> None:
        """End the term: every stream ends with this message."""
        self._has_term_ended = True
        for link in self._connections.values():
            link.end(message)
        self._round_needed.set()

    # ---- what the leader sends

    def push_assignment(self, push: AssignmentPush) -> None:
        """Send a node its assignment, now or when it connects; the latest one wins.

        Args:
            push: Its `specs` hold every revision that its tasks run.
        """
        self._handle_event(AssignmentCommitted(push))

    def get_push_cache(self, snapshot: Snapshot) -> PushCache:
        """Return a snapshot's cache, which the dispatcher shares with nodes that connect."""
        if self._push_cache is None or self._push_cache.snapshot is not snapshot:
            self._push_cache = PushCache(snapshot)
        return self._push_cache

    def send_node_config(self, node_id: NodeId, config: NodeConfig) -> None:
        """Send a node its configuration, if it differs from the last one on its stream.

        Gossip's seeds are not compared: only a node that joins needs them.
        """
        link = self._connection_of(node_id)
        if link is None or (
            link.last_config is not None and _is_same_config(link.last_config, config)
        ):
            return
        link.last_config = config
        link.put(config)

    def send_networks(self, networks: tuple[ProjectNetwork, ...]) -> None:
        """Send every node its last configuration with other networks."""
        for node_id in self.connected_nodes():
            if (link := self._connection_of(node_id)) is not None and link.last_config is not None:
                self.send_node_config(node_id, replace(link.last_config, networks=networks))

    def send_ingress_config(self, node_id: NodeId, config: IngressConfig) -> None:
        """Send a node its proxy configuration, if it differs from the last one on its stream."""
        link = self._connection_of(node_id)
        if link is not None and link.last_ingress_config != config:
            link.last_ingress_config = config
            link.put(config)

    def send_entry_config(self, node_id: NodeId, config: EntryConfig) -> None:
        """Send a node its entry configuration, if it differs from the last one on its stream."""
        link = self._connection_of(node_id)
        if link is not None and link.last_entry_config != config:
            link.last_entry_config = config
            link.put(config)

    def get_upgrade_report(self, node_id: NodeId) -> UpgradeReport | None:
        """Return a node's last report about upgrades on its current stream."""
        link = self._connection_of(node_id)
        return link.upgrade_report if link else None

    def send_upgrade_order(self, node_id: NodeId, order: UpgradeOrder) -> None:
        """Send a node an order, if it is connected."""
        if link := self._connection_of(node_id):
            link.put(order)

    def connected_nodes(self) -> list[NodeId]:
        """Return the nodes with a stream that is up, by id."""
        return [
            node_id
            for node_id in self._sessions.nodes_with_stream()
            if self._connection_of(node_id)
        ]

    def get_peer_host(self, node_id: NodeId) -> str:
        """Return the IP address that a node's stream comes from; empty: unknown."""
        link = self._connection_of(node_id)
        return link.peer_host if link else ""

    def connected_nodes_after(self, node_id: NodeId, count: int) -> list[NodeId]:
        """Return up to `count` other nodes with a stream that is up, next in the ring of ids."""
        others = (
            other_id
            for other_id in self._sessions.nodes_after_in_ring(node_id)
            if self._connection_of(other_id)
        )
        return list(itertools.islice(others, count))

    @property
    def latest_assignments(self) -> Mapping[NodeId, AssignmentPush]:
        """The newest assignment of each node, which it was sent or gets when it connects."""
        return self._sessions.latest_assignments

    async def remove_orphans(self, node_id: NodeId, task_ids: tuple[TaskId, ...]) -> None:
        """Tell a node to remove orphaned containers.

        Raises:
            Unavailable: The node has no stream.
        """
        self._send_or_raise(node_id, RemoveOrphans(task_ids))

    def remove_volumes(self, node_id: NodeId, project: str, names: tuple[str, ...]) -> None:
        """Tell a node to remove volumes of a project; without a stream nothing is sent."""
        link = self._connection_of(node_id)
        if link is not None:
            link.put(RemoveVolumes(project, names))

    def release_volumes(self, node_id: NodeId, names: tuple[str, ...]) -> None:
        """Tell a node which volumes need no protection; without a stream nothing is sent."""
        if link := self._connection_of(node_id):
            link.put(ReleaseVolumes(names))

    def send_rejoin(self, node_id: NodeId, message: Rejoin) -> bool:
        """Tell a node to join the cluster again; return whether it has a stream."""
        link = self._connection_of(node_id)
        if link is not None:
            link.put(message)
        return link is not None

    def open_relay(self, node_id: NodeId, message: OpenRelay) -> None:
        """Ask a node to open a relay.

        Raises:
            Unavailable: The node has no stream.
        """
        self._send_or_raise(node_id, message)

    # ---- what nodes reported

    async def wait_changed(self) -> None:
        """Wait until something that planning depends on was reported since the last call."""
        await self._round_needed.wait()
        self._round_needed.clear()

    def traffic_rates(self) -> TrafficRates:
        """Return the requests that the ingress proxies served in the last minute."""
        return self.observations.traffic.rates(self._clock.monotonic_s())

    def take_condition_changes(self) -> tuple[ConditionChange, ...]:
        """Return the changes of condition since the last call, at most `PENDING_CHANGES_MAX`."""
        changes, self._condition_changes = tuple(self._condition_changes), []
        return changes

    # ---- inside

    def _connection_of(self, node_id: NodeId) -> NodeConnection | None:
        stream = self._sessions.stream_of(node_id)
        return None if stream is None else self._connections.get(stream)

    def _send_or_raise(self, node_id: NodeId, message: Down) -> None:
        link = self._connection_of(node_id)
        if link is None:
            reason = describe_disconnected_node(
                self.node_name_of(node_id),
                self.observations.condition_of(node_id),
                self.observations.disconnected_for_s(node_id, self._clock.monotonic_s()),
            )
            raise Unavailable(reason, hint="see `dray node ls`")
        link.put(message)

    def _handle_event(self, event: Event) -> None:
        if isinstance(event, StreamOpened | StreamClosed) or (
            isinstance(event, MessageReceived)
            and isinstance(event.message, EvidenceReport | Goodbye)
        ):
            self._tick_needed.set()
        for effect in self._sessions.handle(event, self._clock.monotonic_s()):
            self._perform_effect(effect)

    def _perform_effect(self, effect: Effect) -> None:
        match effect:
            case SendMessage(stream, message):
                if stream in self._connections:
                    self._connections[stream].put(message)
            case SendAssignment(stream, push):
                if stream in self._connections:
                    self._connections[stream].put_assignment(push)
            case EndStream(stream, message):
                if stream in self._connections:
                    self._connections[stream].end(message)
            case RoundNeeded():
                self._round_needed.set()
            case ConditionsChanged(changes):
                self._record_changes(changes)

    def _record_changes(self, changes: tuple[ConditionChange, ...]) -> None:
        self._condition_changes = [*self._condition_changes, *changes][-PENDING_CHANGES_MAX:]
        self._round_needed.set()
        for change in changes:
            self._log.info(
                "node condition changed",
                node_id=change.node_id,
                condition=change.after.name,
                before=change.before.name,
            )


def _is_same_config(one: NodeConfig, other: NodeConfig) -> bool:
    return replace(one, gossip_seeds=other.gossip_seeds) == other
