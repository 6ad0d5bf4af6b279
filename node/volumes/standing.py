"""Keeps replicas up to date under standing grants, without the leader.

Under a continuous grant the source sends changes as they come. Under any grant it sends when the
leader's round is overdue, and before a snapshot of a database that may refer to its files. If
those cannot be sent, the database's round fails too; only the leader makes exceptions. Changed
files ask for such a round instead of going alone, or old rows would refer to deleted files.

Neither node can know whether the source still has the current copy, so a round is harmless even if
it does not. The rules:

1. The source can only add snapshots, labelled with the grant's lineage. It sends no commands.
2. The holder refuses once it has a writable copy, or a newer snapshot of another lineage.
3. The holder removes only snapshots of these rounds and this lineage: never its newest replica,
   and never one that it has lately reported to a leader, which may be about to promote it.
4. The source sends only what continues the leader's last round: not after the volume's data was
   replaced, and never without a common parent.

Nothing is reported: a leader inspects a holder before every round and every failover. Grants are
kept in memory, so a restarted daemon waits for a leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from dray.addresses import HostPort
from dray.clock import Clock
from dray.cluster.replication import (
    PoolSnapshot,
    ReplicaAction,
    ReplicaCommand,
    ReplicaReport,
    ReplicaVolume,
    StandingGrant,
)
from dray.cluster.round_marks import make_round_mark
from dray.convert import from_bytes, to_bytes
from dray.daemon.log import Logger
from dray.errors import DrayError, FailedPrecondition, PeerMisbehaved, Unavailable
from dray.names import NodeId
from dray.node.system.signals import ChangeSignal, wait_at_most
from dray.node.transfer.channel import Channel
from dray.node.transfer.transport import Transport
from dray.node.volumes.pacing import CHANGE_POLL_INTERVAL_S, choose_round_interval_s
from dray.utils.backoff import Backoff

TAKEOVER_INTERVALS: Final = 1.5  # after the leader's last snapshot; the rest of two is for sending
REPORTED_REPLICAS_MAX: Final = 4  # of one volume
FAILURES_UNTIL_LOGGED: Final = 2  # a single round fails whenever a grant changes
DATABASE_WAIT_MAX_S: Final = 6.0  # then changed files go alone; a database sends every 4 s
STEP_TIMEOUT_S: Final = 600.0  # the holder may have much to flush
_MESSAGE_BYTES_MAX: Final = 1_048_576
_ROUND_ACTIONS: Final = (ReplicaAction.SNAPSHOT, ReplicaAction.SEND, ReplicaAction.RECEIVE)
_MARK: Final = "standing-"  # in the ids of these rounds' snapshots, after the holder's prefix


class Execute(Protocol):
    """Executes a command on the node's pool."""

    async def __call__(
        self, command: ReplicaCommand, stream: SnapshotStream | None = None
    ) -> ReplicaReport:
        """Return the state of its volumes; SEND and RECEIVE use the stream."""
        ...


@dataclass(frozen=True, slots=True)
class SnapshotStream:
    """The way to the other node of a round, which began before its snapshot was taken."""

    channel: Channel
    transport: Transport
    opened_boottime_s: float

    def read(self) -> AsyncIterator[bytes]:
        """Yield the next incoming stream."""
        return self.channel.receive()

    async def write(self, piece: bytes) -> None:
        """Add to the outgoing stream."""
        await self.transport.pace(len(piece))
        async with _limit_step():
            await self.channel.send(piece)

    async def end(self) -> None:
        """End the outgoing stream."""
        async with _limit_step():
            await self.channel.end()

    async def read_message(self) -> bytes:
        """Return the next incoming stream, which is short."""
        message = b""
        async with _limit_step():
            async for piece in self.read():
                if len(message := message + piece) > _MESSAGE_BYTES_MAX:
                    raise PeerMisbehaved("the other node's message is too long")
        return message

    async def write_message(self, message: bytes) -> None:
        """Send a stream of its own."""
        await self.write(message)
        await self.end()


@dataclass(slots=True)
class _LeaderRound:
    """The leader's last snapshot of a volume for one holder, and what the volume was then."""

    lineage: str
    replacement_count: int
    taken_at_s: float
    active_at_s: float
    snapshot_id: str  # the newest that was sent, also by this node
    is_sent: bool = False


@dataclass(slots=True)
class _Sender:
    """The state of a grant on its source.

    Attributes:
        began_s: When its last round began.
        due_at_s: When it next looks for changes.
        rounds_in_a_row: Those since it last found no changes.
        wakeups: Ends the wait for its next decision.
        requests: Counts how often a database has asked for its changes to be sent.
        served_request: The last of these that needs no further wait.
        confirmed_request: The last of these whose changes the holder has stored.
        database_id: The holder's replica of its only database, when that last asked.
        waits_since_s: Since when its changes have waited for a database's round; None: they do not.
        has_waiting_files: Files have asked for a round since its last one began.
        flushed_id: The snapshot that the volumes still equalled after a flush.
        failures: Failed rounds in a row.
        logged_error: The last of their errors that was logged.
    """

    began_s: float = -math.inf
    due_at_s: float = 0.0
    rounds_in_a_row: int = 0
    wakeups: ChangeSignal = field(default_factory=ChangeSignal)
    requests: int = 0
    served_request: int = 0
    confirmed_request: int = 0
    database_id: str = ""
    waits_since_s: float | None = None
    has_waiting_files: bool = False
    flushed_id: str = ""
    failures: int = 0
    logged_error: str = ""

    @property
    def is_busy(self) -> bool:
        """Whether it keeps sending, and so takes a share of the node's rounds."""
        return self.rounds_in_a_row > 1 and not self.failures


class StandingRounds:
    """The standing grants of one node, as a source and as a holder."""

    def __init__(
        self,
        node_id: NodeId,
        execute: Execute,
        count_replacements: Callable[[str], int],
        has_changed: Callable[[Sequence[str], str, bool], Awaitable[bool]],
        transport: Transport,
        find_address: Callable[[NodeId], HostPort | None],
        random_bytes: Callable[[int], bytes],
        clock: Clock,
        log: Logger,
    ) -> None:
        """Start without grants.

        Args:
            count_replacements: Returns a number that changes when a volume's data may be replaced.
            has_changed: Compares volumes with a snapshot, if asked after flushing them.
            find_address: Returns a node's gossip address.
        """
        self._node_id = node_id
        self._execute = execute
        self._count_replacements = count_replacements
        self._has_changed = has_changed
        self._transport = transport
        self._find_address = find_address
        self._random_bytes = random_bytes
        self._clock = clock
        self._log = log
        self._grants: dict[StandingGrant, None] = {}
        self._senders: dict[StandingGrant, _Sender] = {}
        self._request_served = ChangeSignal()
        self._version = (0, 0)
        self._changed = ChangeSignal()
        self._leader_rounds: dict[tuple[str, str], _LeaderRound] = {}  # by volume and prefix
        self._leader_commands: Counter[tuple[str, str]] = Counter()  # likewise; those in progress
        self._command_ended = ChangeSignal()
        self._interruptions: dict[StandingGrant, asyncio.Timeout] = {}  # of rounds in progress
        self._reported_ids: defaultdict[str, deque[str]] = defaultdict(
            lambda: deque(maxlen=REPORTED_REPLICAS_MAX)
        )

    # ---- the leader

    def assign(self, grants: Sequence[StandingGrant], epoch: int, revision: int) -> None:
        """Replace the grants, unless later ones are known. A withdrawn one ends its round."""
        if (epoch, revision) >= self._version:
            self._version, self._grants = (epoch, revision), dict.fromkeys(grants)
            keys = {key for grant in grants for key in _list_keys(grant)}
            for key in self._leader_rounds.keys() - keys:
                del self._leader_rounds[key]
            self._changed.notify()

    @contextlib.contextmanager
    def observe(self, command: ReplicaCommand) -> Iterator[None]:
        """Follow a leader's command that the block executes; its round replaces one of these."""
        prefix, now_s = command.snapshot_id.rpartition("-")[0] + "-", self._clock.monotonic_s()
        rounds = {
            (volume.spec.name, prefix): _LeaderRound(
                volume.lineage,
                self._count_replacements(volume.spec.name),
                now_s,
                now_s,
                command.snapshot_id,
            )
            for volume in (command.volumes if command.action in _ROUND_ACTIONS else ())
        }
        for grant in [grant for grant in self._interruptions if rounds.keys() & _list_keys(grant)]:
            self._interruptions.pop(grant).reschedule(0.0)
        self._leader_commands += Counter(rounds.keys())
        try:
            yield
            if command.action is ReplicaAction.SNAPSHOT:
                self._leader_rounds.update(rounds)
            elif command.action is ReplicaAction.SEND:
                for key in rounds.keys() & self._leader_rounds.keys():
                    self._leader_rounds[key].is_sent = True
        finally:
            self._leader_commands -= Counter(rounds.keys())
            self._command_ended.notify()
            for sender in self._senders.values():
                if sender.served_request < sender.requests or sender.has_waiting_files:
                    sender.wakeups.notify()  # it may have waited for this command
            for key in rounds.keys() & self._leader_rounds.keys():
                self._leader_rounds[key].active_at_s = self._clock.monotonic_s()

    def note_report(self, command: ReplicaCommand, report: ReplicaReport) -> None:
        """Protect the replica that a leader is about to see."""
        if _MARK in (replica_id := _find_replica_id(command.volumes, report)):
            for volume in command.volumes:
                if replica_id not in (reported := self._reported_ids[volume.spec.name]):
                    reported.append(replica_id)

    def answer_comparison(self, command: ReplicaCommand, report: ReplicaReport) -> ReplicaReport:
        """Complete the report from which a leader decides whether its round needs a snapshot."""
        grant = self._find_grant(command) if command.action is ReplicaAction.INSPECT else None
        if grant is None or not self._continues_leader_round(grant):
            return replace(report, is_unchanged=False)  # this node's rounds need one to continue
        for key in _list_keys(grant):
            self._leader_rounds[key].taken_at_s = self._clock.monotonic_s()
        is_working = grant.is_continuous and not self._senders[grant].failures
        return replace(report, sends_changes=is_working)

    def _find_grant(self, command: ReplicaCommand) -> StandingGrant | None:
        """Return the grant under which this node sends to the holder of a command's snapshot."""
        names = {volume.spec.name for volume in command.volumes}
        for grant in self._senders:
            is_same_holder = command.snapshot_id.startswith(grant.snapshot_prefix)
            if is_same_holder and names.intersection(_list_names(grant)):
                return grant
        return None

    async def run(self) -> None:
        """Use the grants until cancelled."""
        tasks: dict[StandingGrant, asyncio.Task[None]] = {}
        version = -1
        async with asyncio.TaskGroup() as group:
            while True:
                version = await self._changed.wait(version)
                for grant in [grant for grant in tasks if grant not in self._grants]:
                    tasks.pop(grant).cancel()
                for grant in self._grants:
                    if grant not in tasks:
                        is_source = grant.transfer.source_node_id == self._node_id
                        work = self._send_rounds if is_source else self._receive_rounds
                        tasks[grant] = group.create_task(work(grant), name="standing grant")

    # ---- the source

    async def _send_rounds(self, grant: StandingGrant) -> None:
        sender = self._senders[grant] = _Sender()
        try:
            while True:
                wakeup = sender.wakeups.version
                wait_s = await self._send_if_due(grant, sender)
                await wait_at_most(sender.wakeups.wait(wakeup), max(wait_s, 0.01))
        finally:
            if self._senders.get(grant) is sender:
                del self._senders[grant]
            self._serve(sender, sender.requests)

    async def _send_if_due(self, grant: StandingGrant, sender: _Sender) -> float:
        """Send a round if there is a reason to; return the time until the next decision."""
        now_s, request = self._clock.monotonic_s(), sender.requests
        is_requested = request > sender.served_request
        is_prompt = grant.is_continuous or sender.has_waiting_files
        is_polling = is_prompt or is_requested or sender.waits_since_s is not None
        poll_s = CHANGE_POLL_INTERVAL_S if is_polling else grant.interval_s / 2
        is_backing_off = sender.failures > 0 and now_s < sender.due_at_s
        if is_backing_off or not self._continues_leader_round(grant):
            self._serve(sender, request)
            return poll_s
        keys = _list_keys(grant)
        overdue_at_s = max(self._find_takeover_time(grant), sender.began_s + grant.interval_s)
        is_overdue = now_s >= overdue_at_s
        awaits_leader = not is_overdue and not all(self._leader_rounds[k].is_sent for k in keys)
        if self._leader_commands.keys() & keys:
            return poll_s
        is_wanted = is_requested or (is_prompt and now_s >= sender.due_at_s)
        if awaits_leader or not (is_overdue or is_wanted):
            times_s = (at_s - now_s for at_s in (overdue_at_s, sender.due_at_s) if at_s > now_s)
            return min(poll_s, *times_s)
        sender.due_at_s = now_s + CHANGE_POLL_INTERVAL_S
        # Only the leader learns whether the holder has stored the snapshot of a leader's round.
        needs_proof = is_requested and _MARK not in self._leader_rounds[keys[0]].snapshot_id
        database_id = sender.database_id if is_requested else ""
        had_waiting_files = sender.has_waiting_files
        try:
            async with asyncio.timeout(None) as self._interruptions[grant]:
                is_forced = needs_proof or sender.has_waiting_files
                has_changes = is_forced or await self._has_unsent_changes(grant, sender)
                if has_changes and not is_requested and self._wait_for_databases(grant, sender):
                    return CHANGE_POLL_INTERVAL_S
                sender.waits_since_s = None
                if has_changes or is_overdue:
                    sender.began_s, sender.has_waiting_files = now_s, False
                    sender.rounds_in_a_row += 1
                    sender.due_at_s = now_s + await self._send_round(grant, database_id)
                    sender.failures, sender.logged_error = 0, ""
                    if is_requested:  # the database's next round is likely to ask again
                        sender.due_at_s += CHANGE_POLL_INTERVAL_S / 2
                else:
                    sender.rounds_in_a_row = 0
            sender.confirmed_request = request
            if is_overdue:
                self._log.debug("replicated without the leader", node=grant.transfer.target_name)
        except TimeoutError:
            self._log.debug("the leader has taken over a round", node=grant.transfer.target_name)
            return poll_s
        except DrayError as error:
            sender.has_waiting_files |= had_waiting_files
            self._note_failure(grant, sender, error)
        finally:
            self._interruptions.pop(grant, None)
        self._serve(sender, request)
        return min(poll_s, sender.due_at_s - self._clock.monotonic_s())

    def _list_databases(self, files: StandingGrant) -> list[StandingGrant]:
        """Return the grants whose rounds first send these files."""
        return [
            other
            for other in self._senders
            if other.snapshot_prefix == files.snapshot_prefix
            and files.volumes[0].spec.name in other.file_volumes
        ]

    def _wait_for_databases(self, grant: StandingGrant, sender: _Sender) -> bool:
        """Ask the databases of changed files for a round; return whether the files wait for it."""
        now_s = self._clock.monotonic_s()
        if sender.waits_since_s is not None:
            return now_s - sender.waits_since_s < DATABASE_WAIT_MAX_S
        for other in self._list_databases(grant):
            database = self._senders[other]
            database.has_waiting_files = True
            database.wakeups.notify()
            if self._continues_leader_round(other) and not database.failures:
                sender.waits_since_s = now_s
        return sender.waits_since_s is not None

    async def _has_unsent_changes(self, grant: StandingGrant, sender: _Sender) -> bool:
        # One flush after each snapshot finds the writes that overlapped it. More would cost an
        # idle volume's busy neighbours a commit each.
        sent_id = self._leader_rounds[_list_keys(grant)[0]].snapshot_id
        if await self._has_changed(_list_names(grant), sent_id, sender.flushed_id != sent_id):
            return True
        sender.flushed_id = sent_id
        return False

    def _note_failure(self, grant: StandingGrant, sender: _Sender, error: DrayError) -> None:
        sender.failures += 1
        delay_s = Backoff(CHANGE_POLL_INTERVAL_S, grant.interval_s).step_s(sender.failures)
        sender.due_at_s = self._clock.monotonic_s() + delay_s
        if sender.failures >= FAILURES_UNTIL_LOGGED and str(error) != sender.logged_error:
            sender.logged_error = str(error)
            self._log.warning(
                "not replicated without the leader",
                volume=grant.volumes[0].spec.name,
                node=grant.transfer.target_name,
                error=str(error),
            )

    def _serve(self, sender: _Sender, request: int) -> None:
        sender.served_request = request
        self._request_served.notify()

    async def _send_files(self, grant: StandingGrant, replica_id: str) -> None:
        """Wait until the holder has all that was written to a grant's file volumes until now.

        Raises:
            Unavailable: It may lack some of that.
        """
        requests: dict[str, tuple[_Sender, int]] = {}
        for other, sender in self._senders.items():
            if grant in (databases := self._list_databases(other)):
                sender.database_id = replica_id if len(databases) == 1 else ""
                sender.requests += 1
                sender.wakeups.notify()
                requests |= dict.fromkeys(_list_names(other), (sender, sender.requests))

        async def wait_until_served() -> None:
            while any(sender.served_request < request for sender, request in requests.values()):
                await self._request_served.wait(self._request_served.version)

        await wait_at_most(wait_until_served(), STEP_TIMEOUT_S)
        stored = {
            name
            for name, (sender, request) in requests.items()
            if sender.confirmed_request >= request
        }
        if missing := set(grant.file_volumes) - stored:
            raise Unavailable(f"it may refer to files in {min(missing)} that have not been sent")

    def _find_takeover_time(self, grant: StandingGrant) -> float:
        """Return when the leader's next round is overdue."""
        rounds = [self._leader_rounds[key] for key in _list_keys(grant)]
        idle_at_s = max(last.active_at_s for last in rounds) + grant.interval_s / 2
        if not all(last.is_sent for last in rounds):  # the replica is an interval older
            return idle_at_s
        taken_at_s = max(last.taken_at_s for last in rounds)
        return max(idle_at_s, taken_at_s + grant.interval_s * TAKEOVER_INTERVALS)

    def _continues_leader_round(self, grant: StandingGrant) -> bool:
        return all(
            (last := self._leader_rounds.get((volume.spec.name, grant.snapshot_prefix)))
            and last.lineage == volume.lineage
            and last.replacement_count == self._count_replacements(volume.spec.name)
            for volume in grant.volumes
        )

    async def _send_round(self, grant: StandingGrant, database_id: str) -> float:
        """Send a snapshot; return the time from the start of this round to that of the next."""
        began_s = self._clock.monotonic_s()
        if (address := self._find_address(grant.transfer.target_node_id)) is None:
            raise Unavailable("gossip does not know the node")
        transfer = replace(grant.transfer, address=address.host, port=address.port)
        async with self._transport.connect(transfer) as channel:
            stream = SnapshotStream(channel, self._transport, self._clock.boottime_s())
            on_holder = from_bytes(await stream.read_message(), ReplicaReport)
            on_source = await self._execute(ReplicaCommand(ReplicaAction.INSPECT, grant.volumes))
            parent_ids = []
            for volume in grant.volumes:
                sent, received = _list_ids(volume, on_source), _list_ids(volume, on_holder)
                parent_ids.append(next((item for item in reversed(received) if item in sent), ""))
                await self._prune(grant, volume, [item for item in sent if item not in received])
            if not all(parent_ids):
                raise FailedPrecondition("the nodes have no snapshot in common")
            snapshot_id = f"{grant.snapshot_prefix}{_MARK}{self._random_bytes(8).hex()}"
            replica_id = _find_replica_id(grant.volumes, on_holder)
            if database_id:
                snapshot_id += make_round_mark(database_id, replica_id)
            taken = await self._execute(
                ReplicaCommand(ReplicaAction.SNAPSHOT, grant.volumes, snapshot_id)
            )
            if not self._continues_leader_round(grant):
                raise FailedPrecondition("the volume's data was replaced")
            taken_s = self._clock.monotonic_s()
            await self._send_files(grant, replica_id)
            files_s = self._clock.monotonic_s() - taken_s
            await stream.write_message(snapshot_id.encode())
            for volume, parent_id in zip(grant.volumes, parent_ids, strict=True):
                send = ReplicaCommand(ReplicaAction.SEND, (volume,), snapshot_id, parent_id)
                await self._execute(send, stream)
                await stream.end()
            await stream.read_message()  # the holder has stored it
        for last in filter(None, map(self._leader_rounds.get, _list_keys(grant))):
            last.snapshot_id, last.is_sent = snapshot_id, True
        own_s = self._clock.monotonic_s() - began_s - files_s
        neighbour_count = sum(
            other != grant and other.is_continuous and sender.is_busy
            for other, sender in self._senders.items()
        )
        round_s = max(own_s, files_s)
        return choose_round_interval_s(round_s, taken.paused_s, neighbour_count, grant.interval_s)

    # ---- the holder

    async def _receive_rounds(self, grant: StandingGrant) -> None:
        async with self._transport.listen(grant.transfer) as listener:
            while True:
                channel = await listener.accept()
                try:
                    stream = SnapshotStream(channel, self._transport, self._clock.boottime_s())
                    await self._receive_round(grant, stream)
                except DrayError as error:  # the source logs it
                    channel.close(error)
                finally:
                    channel.close()

    async def _receive_round(self, grant: StandingGrant, stream: SnapshotStream) -> None:
        # A long flush looks like a lost leader to the source, which would send it all again.
        while self._leader_commands.keys() & _list_keys(grant):
            await self._command_ended.wait(self._command_ended.version)
        inspect = ReplicaCommand(ReplicaAction.INSPECT, grant.volumes)
        report = await self._execute(inspect)
        _check_still_holder(grant.volumes, report)
        replica_id = _find_replica_id(grant.volumes, report)
        for volume in grant.volumes:
            kept = (replica_id, *self._reported_ids.get(volume.spec.name, ()))
            older = _list_ids(volume, report)[:-1]
            await self._prune(grant, volume, [item for item in older if item not in kept])
        await stream.write_message(to_bytes(await self._execute(inspect)))
        snapshot_id = (await stream.read_message()).decode(errors="replace")
        if not snapshot_id.startswith(grant.snapshot_prefix + _MARK):
            raise PeerMisbehaved("the grant does not cover this snapshot")
        for volume in grant.volumes:
            receive = ReplicaCommand(ReplicaAction.RECEIVE, (volume,), snapshot_id)
            await self._execute(receive, stream)
        await stream.write_message(b"")

    async def _prune(self, grant: StandingGrant, volume: ReplicaVolume, ids: list[str]) -> None:
        """Remove those of the snapshots that were taken under this grant."""
        if own := tuple(item for item in ids if item.startswith(grant.snapshot_prefix + _MARK)):
            await self._execute(ReplicaCommand(ReplicaAction.PRUNE, (volume,), remove_ids=own))


def _list_names(grant: StandingGrant) -> list[str]:
    return [volume.spec.name for volume in grant.volumes]


def _list_keys(grant: StandingGrant) -> list[tuple[str, str]]:
    return [(volume.spec.name, grant.snapshot_prefix) for volume in grant.volumes]


def _check_still_holder(volumes: Sequence[ReplicaVolume], report: ReplicaReport) -> None:
    if any(stored.is_writable for stored in report.volumes):
        raise FailedPrecondition("it has a writable copy")
    for volume in volumes:
        if [item.lineage for item in _list_snapshots(volume, report)[-1:]] != [volume.lineage]:
            raise FailedPrecondition(f"it has no replica of this copy of {volume.spec.name}")


def _list_snapshots(volume: ReplicaVolume, report: ReplicaReport) -> Sequence[PoolSnapshot]:
    return next((item.snapshots for item in report.volumes if item.name == volume.spec.name), ())


def _list_ids(volume: ReplicaVolume, report: ReplicaReport) -> list[str]:
    """Return the snapshots of a volume's lineage, oldest first."""
    snapshots = _list_snapshots(volume, report)
    return [item.snapshot_id for item in snapshots if item.lineage == volume.lineage]


def _find_replica_id(volumes: Sequence[ReplicaVolume], report: ReplicaReport) -> str:
    """Return the newest snapshot that all volumes have; empty: there is none."""
    first, *others = [_list_ids(volume, report) for volume in volumes] or [[]]
    return next((item for item in reversed(first) if all(item in ids for ids in others)), "")


@contextlib.asynccontextmanager
async def _limit_step() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            yield
    except TimeoutError:
        raise Unavailable(f"the other node has not responded for {STEP_TIMEOUT_S:g} s") from None
