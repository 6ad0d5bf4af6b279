"""Keeps a cluster's only manager in the lead while its etcd is slow or stalled.

A short lease lets another scheduler take over soon. A sole manager has no successor, so it attaches
the leader key to a long lease, and moves it back when a second scheduler appears. The key keeps its
create revision, and so the term its epoch.

Until that lease may have expired, nobody else can lead, so singleton leases are granted without
asking etcd. This does not rely on the manager really being alone:

1. The key exists until the long lease ends, and no scheduler of any release campaigns before.
2. No other scheduler revokes that lease, whatever proof of death it has: those revoke
   `LeaderRecord.lease`. Only this scheduler does, after its term, or its next process.
3. The lease counts from before its grant or renewal was sent, and only once the move is confirmed.
4. It stops counting before the move back is sent, and never counts again. Each move compares the
   key's mod revision, so a delayed one cannot undo a later one.
5. No other manager renews a singleton lease after the move, and their earlier ones have expired.

A scheduler that this one has not noticed therefore waits longer for its turn, and nothing worse.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError, Unavailable
from dray.model import Epoch
from dray.scheduler.leader.election.core import is_sole_manager
from dray.scheduler.leader.election.driver import Election
from dray.scheduler.nodes.lease_granter import list_deputy_leases
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import LEADER_KEY
from dray.scheduler.store.core.records import LeaderRecord
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    LeaseId,
    LeaseLost,
    Put,
    Store,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache

SOLE_LEASE_TTL_S: Final = 120  # also how long a crashed manager delays a scheduler with another id
RENEW_INTERVAL_S: Final = 10.0
POLL_INTERVAL_MIN_S: Final = 0.5
EXPIRY_MARGIN_S: Final = 2.0  # for the drift between this clock and etcd's


class SoleLease:
    """The long lease of one leader term; `run` is a supervised loop of that term."""

    def __init__(
        self,
        epoch: Epoch,
        election: Election,
        store: Store,
        mirror: StoreCache,
        clock: Clock,
        log: Logger,
    ) -> None:
        """Begin a term, whose key is on the election's short lease."""
        self._epoch = epoch
        self._election = election
        self._store = store
        self._mirror = mirror
        self._clock = clock
        self._log = log
        self._lease: LeaseId | None = None  # set only while the key is certainly attached to it
        self._valid_until_s = 0.0
        self._renew_at_s = 0.0
        self._may_have_moved = False

    def is_valid(self) -> bool:
        """Return whether it is certain, without asking etcd, that no other scheduler leads."""
        return self._clock.monotonic_s() < self._valid_until_s

    async def run(self) -> None:
        """Keep the leader key on the lease that suits the number of managers, until cancelled."""
        while True:
            revision, pause_s = self._mirror.revision, RENEW_INTERVAL_S
            try:
                if not is_sole_manager(self._mirror.snapshot):
                    await self._release()
                elif self._lease is None:
                    await self._acquire()
                elif self._clock.monotonic_s() >= self._renew_at_s:
                    await self._renew(self._lease)
            except DrayError as error:
                self._log.warning("sole manager's lease not updated", error=str(error))
                pause_s = POLL_INTERVAL_MIN_S
            await self._mirror.sleep_until_next_poll(
                revision, self._clock, POLL_INTERVAL_MIN_S, pause_s
            )

    async def _acquire(self) -> None:
        sent_at_s = self._clock.monotonic_s()
        lease = await self._store.grant_lease(SOLE_LEASE_TTL_S)
        self._may_have_moved = True
        await self._move_key(lease, is_sole=True)
        while await list_deputy_leases(self._store):  # they last seconds
            await self._clock.sleep(POLL_INTERVAL_MIN_S)
        self._hold(lease, sent_at_s)
        self._log.info("leading as the sole manager")

    async def _renew(self, lease: LeaseId) -> None:
        sent_at_s = self._clock.monotonic_s()
        try:
            await self._store.renew_lease(lease)
        except LeaseLost:
            self._drop()
            raise
        self._hold(lease, sent_at_s)

    async def _release(self) -> None:
        if not self._may_have_moved:
            return
        short_lease = self._election.lease
        if short_lease is None:
            raise Unavailable("this scheduler has no short lease to return to yet")
        self._drop()
        await self._move_key(short_lease, is_sole=False)
        self._may_have_moved = False
        self._log.info("no longer the sole manager")

    def _hold(self, lease: LeaseId, sent_at_s: float) -> None:
        self._lease, self._valid_until_s = lease, sent_at_s + SOLE_LEASE_TTL_S - EXPIRY_MARGIN_S
        self._renew_at_s = sent_at_s + RENEW_INTERVAL_S / 2  # so that every idle poll renews
        self._election.report_sole_lease(self._epoch, self._valid_until_s)

    def _drop(self) -> None:
        self._lease, self._valid_until_s = None, 0.0
        self._election.report_sole_lease(self._epoch, 0.0)

    async def _move_key(self, lease: LeaseId, *, is_sole: bool) -> None:
        """Attach this term's key to a lease.

        Raises:
            DrayError: The key may or may not have moved.
        """
        item = (await self._store.get(LEADER_KEY)).item
        if item is None or item.create_revision != self._epoch.create_revision:
            raise Unavailable("the leader key is gone")
        record = decode_as(item, LeaderRecord)
        if is_sole:
            record = replace(record, sole_lease=lease)
        else:
            record = replace(record, lease=lease, sole_lease=0)
        is_unchanged = Compare(LEADER_KEY, CompareField.MOD_REVISION, item.mod_revision)
        move = Txn((is_unchanged,), (Put(LEADER_KEY, encode(record), lease),))
        if not isinstance(await self._store.commit(move), Committed):
            raise Unavailable("the leader key has changed meanwhile")
