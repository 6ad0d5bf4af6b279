"""A round carries out its plan once, whatever the store in memory answers."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from dray.clock import SystemClock
from dray.cluster.node_messages import (
    AttemptReports,
    Hello,
    NodeConfig,
    NodeVolume,
    RemoveVolumes,
    VolumeReport,
    Welcome,
)
from dray.daemon.log import get_logger
from dray.model import (
    Assignment,
    ClusterRecord,
    Dependency,
    DependencyCondition,
    Epoch,
    ProjectSpec,
    ServiceKey,
    ServiceSpec,
    StoreRevision,
    VolumeSpec,
)
from dray.names import RandomIds
from dray.scheduler.leader.election.driver import LeaderTerm
from dray.scheduler.leader.round import SchedulingLoop
from dray.scheduler.metrics import Metrics
from dray.scheduler.nodes.streams import NodeConnection, NodeStreams
from dray.scheduler.planning.reason_text import describe_all
from dray.scheduler.planning.round import reconnection
from dray.scheduler.planning.round.pacing import PAUSE_MAX_S
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import events_newest_first
from dray.scheduler.store.core.records import LeaderRecord, ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import (
    Committed,
    Compare,
    CompareField,
    Delete,
    Operation,
    Put,
    Txn,
)
from dray.scheduler.store.mirror import StoreCache
from dray.views import RoundStatus
from tests.support.builders import (
    CLUSTER_ID,
    PROJECT,
    a_key,
    a_node,
    a_record,
    a_service,
    a_slot,
    a_task,
    an_id,
    an_info,
    node_id,
    reserving,
)
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.fakes.present_images import PresentImages
from tests.support.fakes.store import CommitFault, MemoryData, MemoryStore

NODES = 3


class LeaderRig:
    """One leader over a store in memory, with nodes whose streams are up."""

    def __init__(self) -> None:
        self.clock, self.log = SystemClock(), get_logger(__name__)
        self.data = MemoryData(self.clock.monotonic_s)
        self.user, self.store = MemoryStore(self.data), MemoryStore(self.data)
        self.mirror = StoreCache(self.store, clock=self.clock, rng=random.Random(1), log=self.log)
        self.rounds: list[RoundStatus] = []
        self.epoch = Epoch(1, 0)
        self.streams: NodeStreams | None = None
        self.links: list[NodeConnection] = []
        self.leading: SchedulingLoop | None = None

    async def write(self, *operations: Operation) -> StoreRevision:
        """Commit as a user would."""
        outcome = await self.user.commit(Txn((), operations))
        assert isinstance(outcome, Committed)
        return outcome.revision

    async def ask(self, replicas: int, revision: int = 1) -> None:
        """Ask for replicas of shop/web."""
        record = a_record(a_service(replicas=replicas), revision=revision)
        await self.write(
            Put(keys.service_key(a_key()), encode(record)),
            Put(keys.revision_key(a_key(), record.revision), encode(record)),
        )

    async def ask_for(self, spec: ServiceSpec, project: str = PROJECT) -> None:
        """Ask for a service."""
        record = a_record(spec, project=project)
        await self.write(Put(keys.service_key(a_key(spec.name, project)), encode(record)))

    def note(self, status: RoundStatus | None) -> None:
        """Keep what a round came to."""
        if status is not None:
            self.rounds.append(status)

    async def until(self, replicas: int) -> Snapshot:
        """Wait until so many tasks of the service are assigned, and return the snapshot."""
        snapshot = self.mirror.snapshot
        while count(snapshot, a_key()) != replicas:
            snapshot = await self.mirror.wait_changed(snapshot.revision)
        return snapshot


def count(snapshot: Snapshot, service: ServiceKey) -> int:
    """Return how many tasks of a service are assigned and not told to end."""
    tasks = [task for each in snapshot.assignments.values() for task in each.tasks]
    return sum(task.slot.service_key == service and not task.stop for task in tasks)


def connect(streams: NodeStreams, number: int) -> NodeConnection:
    """Let a node connect and say that it runs nothing, and has a volume of shop."""
    record = a_node(number)
    config = NodeConfig(record, (), (), ())
    welcome = Welcome(ClusterRecord(CLUSTER_ID), config, an_id(8), "0.1.0")  # type: ignore[arg-type]
    hello = Hello(an_info(number))
    link = streams.open(hello, welcome, None)
    streams.receive(link, AttemptReports(is_complete=True))
    volume = NodeVolume("shop", "data", "shop_data", "local", 5.0)
    streams.receive(link, VolumeReport(is_complete=True, volumes=(volume,)))
    return link


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    """Lend a thread for planning."""
    with ThreadPoolExecutor(1) as lent:
        yield lent


@asynccontextmanager
async def leading(executor: ThreadPoolExecutor, *stored: Operation) -> AsyncIterator[LeaderRig]:
    """Run a leader's rounds with nodes that are ready."""
    world = LeaderRig()
    await world.write(
        Put(keys.CLUSTER_KEY, encode(ClusterRecord(CLUSTER_ID))),
        *(Put(keys.node_key(node_id(n)), encode(a_node(n))) for n in range(1, NODES + 1)),
        *stored,
    )
    leader = LeaderRecord(an_id(8), CLUSTER_ID, 1, "127.0.0.1:7400")  # type: ignore[arg-type]
    created = await world.write(Put(keys.LEADER_KEY, encode(leader)))
    world.epoch = Epoch(1, created)
    fence = Compare(keys.LEADER_KEY, CompareField.CREATE_REVISION, created)
    term = LeaderTerm(world.epoch, fence, 0.0, lambda: float("inf"))
    streams = NodeStreams(
        world.epoch,
        clock=world.clock,
        log=world.log,
        registered=lambda: frozenset(world.mirror.snapshot.nodes),
    )
    world.streams = streams
    rounds = SchedulingLoop(
        term,
        store=world.store,
        mirror=world.mirror,
        streams=streams,
        checker=PresentImages(),
        executor=executor,
        ids=RandomIds(random.Random(2).getrandbits),
        leader_name="127.0.0.1:7400",
        on_news=world.note,
        metrics=Metrics(),
        clock=world.clock,
        log=world.log,
    )
    world.leading = rounds
    tasks = {asyncio.create_task(world.mirror.run())}
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await world.mirror.wait_revision(created)
            for number in range(1, NODES + 1):
                world.links.append(connect(streams, number))
            tasks |= {asyncio.create_task(streams.run()), asyncio.create_task(rounds.run())}
            yield world
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_a_round_spreads_three_replicas_and_records_their_events(
    executor: ThreadPoolExecutor,
) -> None:
    """Three replicas are assigned apart, the round counts them, and events say so."""
    async with leading(executor) as world:
        await world.ask(3)
        snapshot = await world.until(3)
        assert all(len(each.tasks) < 3 for each in snapshot.assignments.values())
        assert {each.epoch for each in snapshot.assignments.values()} == {world.epoch}
        while "new slot" not in {
            event.reason for each in snapshot.events.values() for event in each
        }:
            snapshot = await world.mirror.wait_changed(snapshot.revision)
        while sum(status.created for status in world.rounds) != 3:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("fault", list(CommitFault))
async def test_a_failed_commit_is_recovered_by_the_next_round(
    executor: ThreadPoolExecutor, fault: CommitFault
) -> None:
    """Lost, unanswered, refused: the next plan starts from what there is; nothing is done twice."""
    async with leading(executor) as world:
        await world.ask(2)
        await world.until(2)
        world.store.fail_next_commit(fault)
        await world.ask(3, revision=1)
        snapshot = await world.until(3)
        slots = [task.slot for each in snapshot.assignments.values() for task in each.tasks]
        assert len(slots) == len(set(slots)) == 3


@pytest.mark.parametrize("fault", list(CommitFault))
async def test_a_stop_is_stored_together_with_its_event(executor, fault) -> None:
    """Once, whatever happens to the commit."""
    async with leading(executor) as world:
        await world.ask(2)
        await world.until(2)
        world.store.fail_next_commit(fault)
        await world.ask(1, revision=1)
        events = events_newest_first((await world.until(1)).events)
        assert [event.subject for event in events if event.reason == "scaled down"] == [
            "shop/web.2"
        ]


async def test_events_whose_commit_is_unanswered_are_stored_once(
    executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under load etcd applies a write, and its response comes too late."""
    async with leading(executor) as world:
        commit = world.store.commit

        async def lose_response(txn: Txn) -> object:
            if any(operation.key == keys.event_key(0) for operation in txn.operations):
                monkeypatch.undo()
                world.store.fail_next_commit(CommitFault.UNANSWERED)
            return await commit(txn)

        monkeypatch.setattr(world.store, "commit", lose_response)
        snapshot = world.mirror.snapshot
        while not snapshot.events:
            snapshot = await world.mirror.wait_changed(snapshot.revision)
        assert world.store.commit == commit, "the fault was injected"
        await world.ask(1)
        while not any(event.reason == "new slot" for event in events_newest_first(snapshot.events)):
            snapshot = await world.mirror.wait_changed(snapshot.revision)
        messages = [event.message for event in events_newest_first(snapshot.events)]
        assert len(messages) == len(set(messages))


async def test_a_dependency_wait_note_survives_rounds_that_plan_other_projects(
    executor: ThreadPoolExecutor,
) -> None:
    """A service waits for another; rounds about other projects leave that as it is."""
    async with leading(executor) as world:
        rounds = world.leading
        assert rounds is not None
        waiting = replace(
            a_service("app"), depends_on=(Dependency("web", DependencyCondition.HEALTHY),)
        )
        await world.ask(1)
        await world.ask_for(waiting)
        await world.until(1)
        while "shop/app" not in rounds.notes_by_subject:
            await asyncio.sleep(0.01)
        assert "web" in describe_all(rounds.notes_by_subject["shop/app"])
        await world.ask_for(a_service("other"), project="elsewhere")
        while not count(world.mirror.snapshot, a_key("other", "elsewhere")):
            await asyncio.sleep(0.01)
        assert "shop/app" in rounds.notes_by_subject
        await world.write(Delete(keys.service_key(a_key("app"))))
        while rounds.notes_by_subject:
            await asyncio.sleep(0.01)


async def test_the_round_log_counts_planned_and_created_tasks_separately(
    executor: ThreadPoolExecutor,
) -> None:
    """Of five slots three find room: the line says five planned, three created."""
    with capture_logs() as lines:
        async with leading(executor) as world:
            await world.ask_for(a_service(replicas=5, reservations=reserving(cpus=3)))
            await world.until(3)
            while not sum(status.created for status in world.rounds):
                await asyncio.sleep(0.01)
    rounds = [line for line in lines if line["event"] == "round" and line["created"]]
    assert [(line["planned"], line["created"]) for line in rounds] == [(5, 3)]


async def test_a_node_with_a_broken_assignment_blocks_no_other(
    executor: ThreadPoolExecutor,
) -> None:
    """Its assignment names a revision that is not kept: the two others get the tasks."""
    async with leading(executor) as world:
        rounds = world.leading
        assert rounds is not None
        kept = (a_task(1, a_slot(1, "lost", "other"), revision=7),)
        stored = Assignment(CLUSTER_ID, node_id(2), world.epoch, StoreRevision(0), kept)
        await world.ask_for(a_service("lost"), "other")  # so that its task stays
        await world.write(Put(keys.assignment_key(node_id(2)), encode(stored)))
        await world.ask(4)
        snapshot = await world.until(4)
        on_two = {task.slot.service for task in snapshot.assignments[node_id(2)].tasks}
        assert on_two == {"lost"}
        while not any("n2" in problem for problem in rounds.planning_problems):
            await asyncio.sleep(0.01)


async def test_a_deposed_leader_writes_nothing(executor: ThreadPoolExecutor) -> None:
    """The key is gone when something is asked: that is left to the next leader."""
    async with leading(executor) as world:
        await world.ask(1)
        before = await world.until(1)
        while sum(status.created for status in world.rounds) != 1:
            await asyncio.sleep(0.01)
        rounds = len(world.rounds)
        record = a_record(a_service(replicas=3))
        await world.write(Delete(keys.LEADER_KEY), Put(keys.service_key(a_key()), encode(record)))
        while len(world.rounds) == rounds:
            await asyncio.sleep(0.01)
        assert world.mirror.snapshot.assignments == before.assignments
        assert world.rounds[-1].created == 0


async def asked_to_remove(link: NodeConnection) -> RemoveVolumes:
    """Return what a node is told about volumes."""
    while not isinstance(message := await link.next_message(), RemoveVolumes):
        pass
    return message


async def test_a_project_is_deleted_only_after_nodes_remove_its_volumes(
    executor: ThreadPoolExecutor,
) -> None:
    """Every node that has one is told to remove it; when all are gone so is the project."""
    async with leading(executor) as world:
        spec = ProjectSpec("shop", volumes=(VolumeSpec("data", "shop_data"),))
        record = ProjectRecord(spec, is_removing=True, remove_volumes=True)
        await world.write(Put(keys.project_key("shop"), encode(record)))
        assert world.streams is not None
        for link in world.links:
            assert await asked_to_remove(link) == RemoveVolumes("shop", ("shop_data",))
        assert "shop" in world.mirror.snapshot.projects
        for link in world.links:
            world.streams.receive(link, VolumeReport(is_complete=False, gone=("shop_data",)))
        snapshot = world.mirror.snapshot
        while "shop" in snapshot.projects:
            snapshot = await world.mirror.wait_changed(snapshot.revision)


async def test_a_deposed_leader_removes_no_volume(executor: ThreadPoolExecutor) -> None:
    """It loses its key after the round's last write, so only the check of the fence can notice."""
    async with leading(executor) as world:
        commit, is_deposed, round_ended = world.store.commit, False, asyncio.Event()

        async def depose_before_the_check(txn: Txn):
            nonlocal is_deposed
            if not txn.operations:
                await world.write(Delete(keys.LEADER_KEY))
                is_deposed = True
            return await commit(txn)

        world.store.commit = depose_before_the_check
        world.streams.remove_volumes = remove_volumes = Mock()
        world.rounds = Mock(append=lambda _: is_deposed and round_ended.set())
        spec = ProjectSpec("shop", volumes=(VolumeSpec("data", "shop_data"),))
        record = ProjectRecord(spec, is_removing=True, remove_volumes=True)
        await world.write(Put(keys.project_key("shop"), encode(record)))
        await round_ended.wait()
        remove_volumes.assert_not_called()


@pytest.mark.parametrize(("planning_s", "pause_s"), [(0.5, 0.5), (30.0, PAUSE_MAX_S)])
async def test_the_loop_pauses_as_long_as_planning_took_up_to_a_maximum(
    executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, planning_s: float, pause_s: float
) -> None:
    """Reports of a large cluster would otherwise keep the leader planning all the time."""
    now_s, pauses_s = [0.0], asyncio.Queue()

    def plan_slowly(*arguments, **options):
        now_s[0] += planning_s
        return plan_round(*arguments, **options)

    async def record_pause(_, duration_s: float) -> None:
        if asyncio.current_task().get_coro().__qualname__ == "SchedulingLoop.run":
            pauses_s.put_nowait(duration_s)
        await asyncio.Event().wait()

    monkeypatch.setattr("dray.scheduler.leader.round.plan_round", plan_slowly)
    monkeypatch.setattr(SystemClock, "monotonic_s", lambda _: now_s[0])
    monkeypatch.setattr(SystemClock, "sleep", record_pause)
    async with leading(executor):
        assert await pauses_s.get() == pause_s


async def test_deferred_planning_resumes_on_a_timer_if_a_node_never_reconnects(
    executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No report and no write ends the hold, so a timer does."""
    monkeypatch.setattr(reconnection, "HOLD_TASKS_MIN", 0)
    monkeypatch.setattr(reconnection, "HOLD_S_PER_TASK", 0.3)
    scopes = asyncio.Queue()

    def record_scope(snapshot, observed, *arguments, scope, **options):
        node = observed.nodes.get(node_id(4))
        loop.call_soon_threadsafe(scopes.put_nowait, (scope.services, bool(node and node.info)))
        return plan_round(snapshot, observed, *arguments, scope=scope, **options)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr("dray.scheduler.leader.round.plan_round", record_scope)
    assignment = Assignment(CLUSTER_ID, node_id(4), Epoch(1, 1), StoreRevision(0), (a_task(1),))
    record = a_record(a_service(replicas=1))
    async with leading(
        executor,
        *(Put(keys.node_key(node_id(n)), encode(a_node(n))) for n in (4, 5)),
        Put(keys.service_key(a_key()), encode(record)),
        Put(keys.revision_key(a_key(), record.revision), encode(record)),
        Put(keys.assignment_key(node_id(4)), encode(assignment)),
    ) as world:
        assert await scopes.get() == ({a_key()}, False)
        connect(world.streams, 4)
        while not (seen := await scopes.get())[1]:
            pass
        assert seen[0] == set()
        while not (await scopes.get())[0]:
            pass
        while "time" not in {status.reason for status in world.rounds}:
            await asyncio.sleep(0.01)
