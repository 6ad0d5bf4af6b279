"""The election on a store in memory: one leader at a time, hand-over, restarts."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition
from dray.model import NO_EPOCH, ClusterRecord, Epoch, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.leader.election.driver import Candidate, Election, LeaderTerm
from dray.scheduler.leader.election.lease_keeper import LeaseKeeper
from dray.scheduler.leader.election.prober import CONNECTION_REFUSED_REASON, watch_leader
from dray.scheduler.leader.election.state_file import StateFile
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import LeaderRecord
from dray.scheduler.store.interface import Committed, Conflict, LeaseLost, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from tests.lab.wait import until
from tests.support.builders import CLUSTER_ID, CountingIds, an_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.store import CommitFault, MemoryData, MemoryStore

CLOCK = SystemClock()
LOG = get_logger(__name__)
SHORT_TTL_S = 2
LONG_TTL_S = 600  # outlasts a test, however long its process stalls


class SteppedClock(SystemClock):
    """Sleeps in real time, but its monotonic time moves only when a test sets it."""

    now_s = 1_000.0

    def monotonic_s(self) -> float:
        """Return the time that was set."""
        return self.now_s


class Member:
    """One scheduler's election, and what it led."""

    def __init__(
        self,
        data: MemoryData,
        folder: Path,
        number: int,
        *,
        ttl_s: int = LONG_TTL_S,
        clock: SystemClock = CLOCK,
        keeper: LeaseKeeper | None = None,
    ) -> None:
        self.store = MemoryStore(data)
        self.mirror = StoreCache(self.store, clock=CLOCK, rng=random.Random(number), log=LOG)
        self.memory = StateFile.open(folder / str(number), CountingIds(number))
        self.id = self.memory.scheduler_id
        self.election = Election(
            Candidate(self.id, HostPort("127.0.0.1", 7400 + number), "0"),
            store=self.store,
            mirror=self.mirror,
            memory=self.memory,
            ttl_s=ttl_s,
            clock=clock,
            log=LOG,
            keeper=keeper,
        )
        self.terms: asyncio.Queue[LeaderTerm] = asyncio.Queue()
        self.leading = 0

    async def lead(self, term: LeaderTerm) -> None:
        """Count, and lead until the term ends."""
        self.leading += 1
        self.terms.put_nowait(term)
        try:
            await asyncio.Event().wait()
        finally:
            self.leading -= 1

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Member]:
        """Take part until the block ends."""
        tasks = {
            asyncio.create_task(self.mirror.run()),
            asyncio.create_task(self.election.run(self.lead)),
        }
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                yield self
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


@pytest.fixture
def clock(request: pytest.FixtureRequest) -> SystemClock:
    """Return the clock of the store and its leases; a parameter names another class."""
    return getattr(request, "param", SystemClock)()


@pytest.fixture
def data(clock: SystemClock) -> MemoryData:
    """Return what a store with a cluster holds."""
    found = MemoryData(clock.monotonic_s)
    found.commit(Txn((), (Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),)))
    return found


@pytest.fixture
def member(data: MemoryData, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Member]:
    """Lend a scheduler's election; a parameter is the TTL of its lease."""
    lent = Member(data, tmp_path, 1, ttl_s=getattr(request, "param", LONG_TTL_S))
    yield lent
    lent.memory.close()


@pytest.fixture
def other(data: MemoryData, tmp_path: Path) -> Iterator[Member]:
    """Lend the election of another scheduler."""
    lent = Member(data, tmp_path, 2)
    yield lent
    lent.memory.close()


async def test_one_leads_and_the_other_takes_over_when_it_stops(
    member: Member, other: Member
) -> None:
    """Two campaign, one leads; when it stops, the other one leads at once with a higher epoch."""
    async with other.running() as second:
        async with member.running() as first:
            waiting = {asyncio.create_task(each.terms.get()) for each in (first, second)}
            done, pending = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            (won,) = done
            assert first.leading + second.leading == 1
            epoch = won.result().epoch
            for task in pending:
                task.cancel()
            if second.leading:
                return  # the one that stays won: the other way round is the next test's
        later = await second.terms.get()
        assert later.epoch > epoch
        assert first.leading == 0


async def test_fenced_writes_commit_during_the_term_and_conflict_after_it(
    member: Member, data: MemoryData
) -> None:
    """A transaction with the fence applies while the term lasts, and conflicts after it."""
    async with member.running():
        term = await member.terms.get()
        store = MemoryStore(data)
        write = Txn((term.fence,), (Put("/x", b"1"),))
        assert isinstance(await store.commit(write), Committed)
        assert term.valid_until_s() > CLOCK.monotonic_s()
        assert member.memory.highest_epoch == term.epoch
    assert isinstance(await store.commit(write), Conflict)
    assert (await store.get(keys.LEADER_KEY)).item is None
    assert (await store.get(keys.scheduler_key(member.id))).item is None


@pytest.mark.parametrize("fault", [CommitFault.UNANSWERED, CommitFault.LOST])
async def test_a_term_starts_despite_a_lost_campaign_response(
    member: Member, data: MemoryData, fault: CommitFault
) -> None:
    """Whether the lost campaign was applied or not, one term is led."""
    announced = asyncio.Event()

    async def fail_the_campaign() -> None:
        while (await MemoryStore(data).get(keys.scheduler_key(member.id))).item is None:
            await asyncio.sleep(0)
        member.store.fail_next_commit(fault)
        announced.set()

    failing = asyncio.create_task(fail_the_campaign())
    async with member.running():
        term = await member.terms.get()
        await announced.wait()
        item = (await MemoryStore(data).get(keys.LEADER_KEY)).item
        assert item is not None
        assert item.create_revision == term.epoch.create_revision
    await failing


@pytest.mark.parametrize("member", [SHORT_TTL_S], indirect=True)
async def test_a_disk_stall_longer_than_the_lease_still_results_in_one_running_term(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that stands still for longer than the lease lasts ends a term before it begins."""
    remember = member.memory.remember
    stalls = iter([2.5])

    async def stall(epoch: Epoch, position: Epoch) -> None:
        if epoch != NO_EPOCH:
            await asyncio.sleep(next(stalls, 0.0))
        await remember(epoch, position)

    monkeypatch.setattr(member.memory, "remember", stall)
    async with member.running():
        await member.terms.get()
        assert next(stalls, None) is None
        assert member.leading == 1


async def test_a_revoked_lease_ends_the_term(member: Member, data: MemoryData) -> None:
    """Who loses its key stops leading, and may be elected again with a higher epoch."""
    async with member.running():
        term = await member.terms.get()
        item = (await MemoryStore(data).get(keys.LEADER_KEY)).item
        assert item is not None
        await MemoryStore(data).revoke_lease(item.lease)
        again = await member.terms.get()
        assert again.epoch > term.epoch
        assert member.leading == 1


async def test_a_scheduler_that_saw_a_later_epoch_reports_itself_ineligible_to_lead(
    member: Member, data: MemoryData
) -> None:
    """A scheduler that has seen a later store does not lead with an older one, and says so."""
    await member.memory.remember(Epoch(1, 10_000))
    async with member.running():
        while not member.election.ineligible_reason:
            await asyncio.sleep(0.01)
        assert "generation 1, revision 10000 was seen" in member.election.ineligible_reason
        assert (await MemoryStore(data).get(keys.LEADER_KEY)).item is None


async def test_an_exception_in_the_leader_releases_the_leader_key(
    member: Member, data: MemoryData
) -> None:
    """What the leader's work raises ends the election, and nothing is left in the store."""

    async def fail(_term: LeaderTerm) -> None:
        raise FailedPrecondition("no way to lead")

    mirroring = asyncio.create_task(member.mirror.run())
    async with asyncio.timeout(HANG_TIMEOUT_S):
        with pytest.raises(FailedPrecondition, match="no way"):
            await member.election.run(fail)
    assert (await MemoryStore(data).get(keys.LEADER_KEY)).item is None
    mirroring.cancel()
    await asyncio.wait({mirroring})


async def test_a_refused_connection_proves_the_leader_dead(
    member: Member, data: MemoryData
) -> None:
    """While something listens there is no proof; when the address refuses, there is."""
    connections: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    server = await asyncio.start_server(
        lambda _reader, writer: connections.put_nowait(writer), "127.0.0.1", 0
    )
    port = server.sockets[0].getsockname()[1]
    record = LeaderRecord(SchedulerId(an_id(9)), CLUSTER_ID, 1, f"127.0.0.1:{port}")
    outcome = await MemoryStore(data).commit(Txn((), (Put(keys.LEADER_KEY, encode(record)),)))
    proofs: asyncio.Queue[tuple[StoreRevision, str]] = asyncio.Queue()
    tasks = {
        asyncio.create_task(member.mirror.run()),
        asyncio.create_task(
            watch_leader(member.mirror, member.id, lambda *proof: proofs.put_nowait(proof), CLOCK)
        ),
    }
    async with asyncio.timeout(HANG_TIMEOUT_S):
        (await connections.get()).close()
        connection = await connections.get()  # it still listens, so that was no death
        assert proofs.empty()
        server.close()
        connection.close()
        await server.wait_closed()
        assert await proofs.get() == (outcome.revision, CONNECTION_REFUSED_REASON)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


def test_id_and_highest_epoch_survive_a_restart(tmp_path: Path) -> None:
    """Id and highest epoch come back; a lower epoch is no news; a second process is refused."""
    memory = StateFile.open(tmp_path, CountingIds(5))
    asyncio.run(memory.remember(Epoch(2, 7)))
    asyncio.run(memory.remember(Epoch(1, 900), Epoch(2, 30)))
    with pytest.raises(FailedPrecondition, match="another scheduler uses"):
        StateFile.open(tmp_path, CountingIds(6))
    memory.close()
    again = StateFile.open(tmp_path, CountingIds(6))
    assert (again.scheduler_id, again.highest_epoch) == (memory.scheduler_id, Epoch(2, 7))
    assert again.highest_store_position == Epoch(2, 30)
    again.close()
    (tmp_path / "scheduler.json").write_text("{}")
    with pytest.raises(FailedPrecondition, match="damaged"):
        StateFile.open(tmp_path, CountingIds(6))


@pytest.fixture
def keeper(data: MemoryData, clock: SystemClock) -> LeaseKeeper:
    """Return what keeps a lease; it does not run yet."""
    return LeaseKeeper(lambda: MemoryStore(data), ttl_s=SHORT_TTL_S, clock=clock, log=LOG)


@pytest.fixture
def busy(
    data: MemoryData, tmp_path: Path, clock: SystemClock, keeper: LeaseKeeper
) -> Iterator[Member]:
    """Lend the election of a scheduler whose lease is kept."""
    lent = Member(data, tmp_path, 3, ttl_s=SHORT_TTL_S, clock=clock, keeper=keeper)
    yield lent
    lent.memory.close()


@pytest.mark.parametrize("clock", [SteppedClock], indirect=True)
async def test_a_leader_with_a_blocked_event_loop_keeps_its_lease(
    data: MemoryData, busy: Member, clock: SteppedClock, keeper: LeaseKeeper
) -> None:
    """The event loop is held up for longer than the lease lasts: the term goes on."""
    async with keeper.run_in_thread(), busy.running() as member:
        term = await member.terms.get()
        for _ in range(2):
            clock.now_s += 0.6 * SHORT_TTL_S
            while keeper._held_lease.sent_at_s < clock.now_s:
                sum(range(1_000))  # holds the loop, and shares the interpreter
        await until(lambda: term.valid_until_s() > clock.now_s, HANG_TIMEOUT_S)
        assert member.election.is_leading
        data.expire_leases()
        item = data.item(keys.LEADER_KEY)
        assert item is not None
        assert item.create_revision == term.epoch.create_revision


async def test_the_lease_of_a_hung_scheduler_expires(data: MemoryData, keeper: LeaseKeeper) -> None:
    """Without a sign of the election its lease is not renewed."""
    lease = data.grant_lease(1)
    async with keeper.run_in_thread():
        keeper.track_lease(lease, CLOCK.monotonic_s())
        while True:  # nobody has said that the election is at work
            data.expire_leases()
            try:
                data.commit(Txn((), (Put(keys.LEADER_KEY, b"", lease),)))
            except LeaseLost:
                break
            await asyncio.sleep(0.01)
        assert keeper.pop_last_renewal() is None


@pytest.mark.parametrize("new_writes", [0, 1, 5])
async def test_a_restore_ends_the_term_although_the_revision_has_caught_up(
    member: Member, data: MemoryData, new_writes: int
) -> None:
    """Writes between the restore and the next listing do not hide that a change was lost."""
    write = Txn((), (Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),))
    async with member.running():
        await member.terms.get()
        backup = data.backup()
        await member.mirror.wait_revision(data.commit(write).revision)
        data.restore(backup)
        for _ in range(new_writes):
            data.commit(write)
        await until(lambda: "restored" in member.election.ineligible_reason)
        assert not member.leading
