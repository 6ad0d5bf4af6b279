"""Runs leader election by connecting the state machine in `core` to etcd and the clock.

`run(lead)` campaigns until it is cancelled, and calls `lead(term)` for every term that is won. That
call is cancelled when the term ends, and the next term waits for its end. When `run` is cancelled
the term ends first, then the lease is revoked, so that another scheduler leads at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeAlias, assert_never

from dray.addresses import HostPort
from dray.clock import Clock
from dray.convert import WIRE_MINOR
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.model import NO_EPOCH, Epoch, StoreRevision
from dray.names import NodeId, SchedulerId
from dray.scheduler.leader.election.core import (
    Campaign,
    CampaignFailed,
    CampaignWon,
    Effect,
    ElectionConfig,
    ElectionStateMachine,
    EndTerm,
    EpochSeen,
    Event,
    GrantLease,
    LeaderProvedDead,
    LeaseEnded,
    LeaseGranted,
    LeaseGrantFailed,
    LeaseRenewalFailed,
    LeaseRenewed,
    PersistEpoch,
    RenewLease,
    ReportIneligible,
    RevokeAttempted,
    RevokeLease,
    Role,
    SchedulerStopping,
    SoleLeaseChanged,
    StartTerm,
    StoreObserved,
    TermEnded,
    Tick,
)
from dray.scheduler.leader.election.lease_keeper import LeaseKeeper
from dray.scheduler.leader.election.state_file import StateFile
from dray.scheduler.store.core.codec import READ_FORMAT_VERSION, encode
from dray.scheduler.store.core.keys import CLUSTER_KEY, LEADER_KEY, scheduler_key
from dray.scheduler.store.core.records import LeaderRecord, SchedulerRecord
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Conflict,
    LeaseId,
    LeaseLost,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache

QUEUED_EVENTS_MAX: Final = (
    1_000  # unhandled events; further external reports are dropped, and repeated later
)
STORE_POSITION_SAVE_INTERVAL_S: Final = (
    30.0  # how often the last seen revision of the store is saved
)
REVOKE_TIMEOUT_S: Final = 1.5  # for revoking the lease at shutdown; it expires otherwise
RESTORE_HINT: Final = (
    "if etcd was restored from a backup, run `dray init --restored --etcd URL` once; otherwise "
    "check the etcd address"
)


@dataclass(frozen=True, slots=True)
class Candidate:
    """A scheduler that takes part in the election.

    Attributes:
        scheduler_id: Its id, which survives restarts.
        address: Its address for nodes, users and other schedulers.
        version: Its version of dray.
        node_id: Node id of its host; None: its host is not a node.
    """

    scheduler_id: SchedulerId
    address: HostPort
    version: str
    node_id: NodeId | None = None


@dataclass(frozen=True, slots=True)
class LeaderTerm:
    """A term that this scheduler leads.

    Attributes:
        fence: The comparison that every transaction of the leader makes.
        since_unix_s: When it was elected.
        valid_until_s: Returns until when, at least, nobody else can lead (monotonic).
    """

    epoch: Epoch
    fence: Compare
    since_unix_s: float
    valid_until_s: Callable[[], float]


LeaderTermCallback: TypeAlias = Callable[[LeaderTerm], Awaitable[None]]


class Election:
    """One scheduler's part in the election. `run` may be called again after it ended."""

    def __init__(
        self,
        candidate: Candidate,
        *,
        store: Store,
        mirror: StoreCache,
        memory: StateFile,
        ttl_s: int,
        clock: Clock,
        log: Logger,
        keeper: LeaseKeeper | None = None,
    ) -> None:
        """Prepare a candidate; the store is not used before `run`.

        Args:
            store: A dedicated client, with timeouts well below the lease TTL.
            memory: Persists the highest epoch across restarts.
            clock: The clocks; the monotonic one must be the event loop's.
            keeper: Renews the lease while the event loop is blocked, or None.
        """
        self._lease_keeper = keeper
        self._candidate = candidate
        self._store = store
        self._mirror = mirror
        self._state_file = memory
        self._clock = clock
        self._log = log
        self._config = ElectionConfig(candidate.scheduler_id, ttl_s)
        self._state_machine = self._new_state_machine()
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        self._leader_task: asyncio.Task[None] | None = None
        self._ineligible_reason = ""

    @property
    def is_leading(self) -> bool:
        """Whether this scheduler leads now."""
        return self._state_machine.role is Role.LEADING

    @property
    def ineligible_reason(self) -> str:
        """The reason why this scheduler may not lead, for the operator; empty: it may."""
        return self._ineligible_reason

    @property
    def lease(self) -> LeaseId | None:
        """This scheduler's short lease; None: it holds none now."""
        return self._state_machine.lease

    def report_sole_lease(self, epoch: Epoch, valid_until_s: float) -> None:
        """Report until when the key of a term is on a long lease; 0: it may no longer be."""
        self._events.put_nowait(SoleLeaseChanged(epoch, valid_until_s))

    def report_leader_dead(self, create_revision: StoreRevision, reason: str) -> None:
        """Report that the leader whose key has this create revision is dead, with the proof."""
        self._enqueue_event(LeaderProvedDead(create_revision, reason))

    def report_seen_epoch(self, epoch: Epoch) -> None:
        """Report that a node has seen a leader of this epoch."""
        self._enqueue_event(EpochSeen(epoch))

    def _enqueue_event(self, event: Event) -> None:
        if self._events.qsize() < QUEUED_EVENTS_MAX:
            self._events.put_nowait(event)

    async def run(self, lead: LeaderTermCallback) -> None:
        """Campaign, and lead when elected, until cancelled.

        Args:
            lead: The work of a leader; cancelled when the term ends.

        Raises:
            Exception: What `lead` raised. The lease was revoked.
        """
        self._state_machine = self._new_state_machine()
        self._events = asyncio.Queue()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch_store(), name="election watches")
                group.create_task(self._save_position_periodically(), name="election remembers")
                await self._process_events(group, lead)
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            await self._resign()

    def _new_state_machine(self) -> ElectionStateMachine:
        memory = self._state_file
        return ElectionStateMachine(
            self._config, highest=memory.highest_epoch, position=memory.highest_store_position
        )

    async def _process_events(self, group: asyncio.TaskGroup, lead: LeaderTermCallback) -> None:
        event: Event = Tick()
        while True:
            # After the loop was blocked, the machine must know of the keeper's renewals first.
            for next_event in (self._pop_background_renewal(), event):
                if next_event is not None:
                    for effect in self._state_machine.handle(next_event, self._clock.monotonic_s()):
                        await self._perform_effect(effect, group, lead)
            event = await self._next_event()

    def _pop_background_renewal(self) -> LeaseRenewed | None:
        """Return the keeper's last renewal, if there is a new one."""
        if self._lease_keeper is None:
            return None
        self._lease_keeper.heartbeat()
        return self._lease_keeper.pop_last_renewal()

    async def _next_event(self) -> Event:
        """Wait for an event, or until the state machine's `wake_at_s`."""
        wake_at_s = self._state_machine.next_tick_at_s
        timeout_s = None if wake_at_s is None else max(0.0, wake_at_s - self._clock.monotonic_s())
        try:
            async with asyncio.timeout(timeout_s):
                return await self._events.get()
        except TimeoutError:
            return Tick()

    async def _perform_effect(
        self, effect: Effect, group: asyncio.TaskGroup, lead: LeaderTermCallback
    ) -> None:
        match effect:
            case GrantLease(ttl_s):
                group.create_task(self._acquire_lease(ttl_s), name="grant lease")
            case RenewLease(lease):
                group.create_task(self._renew_lease(lease), name="renew lease")
            case Campaign(lease, generation):
                group.create_task(self._campaign(lease, generation), name="campaign")
            case RevokeLease(lease, reason):
                group.create_task(self._revoke_lease(lease, reason), name="revoke lease")
            case StartTerm(epoch):
                self._log.info("leading", epoch=_format_epoch(epoch))
                self._leader_task = group.create_task(
                    self._run_leader_term(lead, epoch), name="lead"
                )
                # A callback, since a task that is cancelled before its first step runs no code.
                self._leader_task.add_done_callback(self._on_leader_task_done)
            case EndTerm(reason):
                self._log.warning("no longer leading", reason=reason)
                if self._leader_task is not None:
                    self._leader_task.cancel()
            case PersistEpoch(epoch):
                await self._persist_state(epoch)
            case ReportIneligible(message):
                self._log_eligibility(message)
            case _:
                assert_never(effect)

    async def _run_leader_term(self, lead: LeaderTermCallback, epoch: Epoch) -> None:
        """Run the work of a leader for one term."""
        machine = self._state_machine
        term = LeaderTerm(
            epoch,
            Compare(LEADER_KEY, CompareField.CREATE_REVISION, StoreRevision(epoch.create_revision)),
            self._clock.unix_s(),
            lambda: machine.lease_valid_until_s,
        )
        await lead(term)
        assert machine.role is Role.ENDING, "the work of a leader ended before its term"

    def _on_leader_task_done(self, _: asyncio.Task[None]) -> None:
        if self._state_machine.role is Role.ENDING:  # otherwise it failed, which ends `run`
            self._events.put_nowait(TermEnded())

    def _log_eligibility(self, message: str) -> None:
        self._ineligible_reason = message
        if message:
            self._log.error("this scheduler may not lead", reason=message, hint=RESTORE_HINT)
        else:
            self._log.info("this scheduler may lead again")

    async def _watch_store(self) -> None:
        """Report every change of the mirror to the state machine."""
        mirror = self._mirror
        generation, restore_count = 0, mirror.restore_count
        while True:
            if generation and restore_count != mirror.restore_count:
                # The revision went back, even if the next listing no longer shows it.
                self._events.put_nowait(StoreObserved(None, generation, StoreRevision(0)))
            restore_count = mirror.restore_count
            if mirror.revision:
                snapshot = mirror.snapshot
                generation = snapshot.cluster.generation
                self._events.put_nowait(StoreObserved(snapshot.leader, generation, mirror.revision))
            await mirror.wait_update()

    async def _save_position_periodically(self) -> None:
        """Save the last seen revision of the store regularly."""
        while True:
            await self._clock.sleep(STORE_POSITION_SAVE_INTERVAL_S)
            await self._persist_state()

    async def _persist_state(self, epoch: Epoch = NO_EPOCH) -> None:
        """Save the highest epoch and revision; a disk error is no reason to stop leading."""
        try:
            await self._state_file.remember(epoch, self._state_machine.highest_store_position)
        except DrayError as error:
            self._log.error(
                "election state not saved", error=str(error), error_code=error.code.name
            )

    # --- operations on the store; each ends with an event ---

    async def _acquire_lease(self, ttl_s: int) -> None:
        """Get a lease, and attach this scheduler's record to it."""
        sent_at_s = self._clock.monotonic_s()
        try:
            lease = await self._store.grant_lease(ttl_s)
            await self._register_scheduler(lease)
        except DrayError as error:
            self._log.warning("no lease granted", error=str(error), error_code=error.code.name)
            self._events.put_nowait(LeaseGrantFailed())
        else:
            self._hand_lease_to_keeper(lease, sent_at_s)
            self._events.put_nowait(LeaseGranted(lease, float(ttl_s), sent_at_s))

    def _hand_lease_to_keeper(self, lease: LeaseId, sent_at_s: float) -> None:
        if self._lease_keeper is not None:
            self._lease_keeper.track_lease(lease, sent_at_s)

    async def _register_scheduler(self, lease: LeaseId) -> None:
        candidate = self._candidate
        record = SchedulerRecord(
            candidate.scheduler_id,
            str(candidate.address),
            candidate.version,
            candidate.node_id,
            self._clock.unix_s(),
            READ_FORMAT_VERSION,
            wire_minor=WIRE_MINOR,
        )
        put = Put(scheduler_key(candidate.scheduler_id), encode(record), lease)
        before = self._mirror.revision
        outcome = await self._store.commit(Txn((), (put,)))
        self._mirror.check_for_restore(outcome.revision, before)

    async def _renew_lease(self, lease: LeaseId) -> None:
        sent_at_s = self._clock.monotonic_s()
        try:
            ttl_s = await self._store.renew_lease(lease)
        except LeaseLost:
            self._events.put_nowait(LeaseEnded(lease))
        except DrayError as error:
            self._log.warning("lease not renewed", error=str(error), error_code=error.code.name)
            self._events.put_nowait(LeaseRenewalFailed())
        else:
            self._hand_lease_to_keeper(lease, sent_at_s)
            self._events.put_nowait(LeaseRenewed(lease, ttl_s, sent_at_s))

    async def _campaign(self, lease: LeaseId, generation: int) -> None:
        """Create the leader key, if there is none and the mirror's cluster record is current."""
        event: Event = CampaignFailed(StoreRevision(0))
        before = self._mirror.revision
        try:
            outcome = await self._store.commit(self._campaign_txn(lease, generation))
        except LeaseLost:
            self._events.put_nowait(LeaseEnded(lease))
        except DrayError as error:
            self._log.warning("campaign failed", error=str(error), error_code=error.code.name)
        else:
            match outcome:
                case Committed(revision):
                    event = CampaignWon(lease, generation, revision)
                case Conflict(revision):
                    event = CampaignFailed(revision)
            self._mirror.check_for_restore(outcome.revision, before)
        self._events.put_nowait(event)

    def _campaign_txn(self, lease: LeaseId, generation: int) -> Txn:
        """Return the transaction that makes this scheduler the leader."""
        snapshot = self._mirror.snapshot
        candidate = self._candidate
        record = LeaderRecord(
            candidate.scheduler_id,
            snapshot.cluster.cluster_id,
            generation,
            str(candidate.address),
            candidate.node_id,
            candidate.version,
            self._clock.unix_s(),
            lease,
            checks_deputy_leases=True,
            restarts_in_place=True,
        )
        compares = (
            Compare(LEADER_KEY, CompareField.CREATE_REVISION, StoreRevision(0)),
            Compare(CLUSTER_KEY, CompareField.MOD_REVISION, snapshot.mod_revisions[CLUSTER_KEY]),
        )
        return Txn(compares, (Put(LEADER_KEY, encode(record), lease),))

    async def _revoke_lease(self, lease: LeaseId, reason: str) -> None:
        self._log.warning("leader's lease is revoked", reason=reason)
        try:
            await self._store.revoke_lease(lease)
        except DrayError as error:
            self._log.warning("lease not revoked", error=str(error), error_code=error.code.name)
        self._events.put_nowait(RevokeAttempted())

    async def _resign(self) -> None:
        """Revoke the leases, which deletes the leader key and this scheduler's record."""
        if self._lease_keeper is not None:
            self._lease_keeper.forget_lease()
        now_s = self._clock.monotonic_s()
        effects = self._state_machine.handle(SchedulerStopping(), now_s)
        effects += self._state_machine.handle(TermEnded(), now_s)
        leases = [effect.lease for effect in effects if isinstance(effect, RevokeLease)]
        try:
            async with asyncio.timeout(REVOKE_TIMEOUT_S):
                for lease in filter(None, (self._state_machine.stored_sole_lease, *leases)):
                    await self._store.revoke_lease(lease)
        except (DrayError, TimeoutError) as error:
            self._log.warning("lease not revoked", error=str(error))
        self._leader_task = None
        await self._persist_state()


def _format_epoch(epoch: Epoch) -> str:
    return f"{epoch.generation}/{epoch.create_revision}"
