"""The node's session and the scheduler's own service for nodes understand each other."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import tarfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from dray.addresses import HostPort
from dray.clock import SystemClock
from dray.cluster.node_messages import AssignmentPush, AssignmentUnchanged, Down, PullProgress
from dray.cluster.relay_messages import OpenRelay
from dray.errors import NotFound
from dray.model import (
    Assignment,
    AttemptState,
    Epoch,
    Member,
    MemberState,
    ReachKind,
    StoreRevision,
    WitnessEvidence,
)
from dray.names import NodeId, SchedulerId, id_text
from dray.node.agent.null_adapters import EmptyView, NullDiscovery
from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER
from dray.node.runtime.interface import PullProgress as Progress
from dray.node.session import relays as relay_module
from dray.node.session.stream import Session
from dray.scheduler.leader.leadership import SchedulerLeadership
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Delete, Put
from dray.views import CopyOptions, ImageFetch, StorageRemoval, TaskTarget
from tests.integration.node.node_stream_server import EPOCH, Cluster, listening, term
from tests.integration.node.session_daemon import Daemon, daemon
from tests.lab.wait import until
from tests.support.builders import CLUSTER_ID, a_key, a_record, a_service, a_slot, a_task, task_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

WAIT_S = 20.0


@contextlib.asynccontextmanager
async def scheduler() -> AsyncIterator[tuple[Cluster, HostPort]]:
    """Run a scheduler's side that leads, on a port of its own."""
    async with listening() as (cluster, address), term(cluster):
        yield cluster, address


LEADERS_HOST = id_text(b"l" * 16)


class Witness(NullDiscovery):
    """A `Discovery` to which the leader's host, a node at its address, is silent."""

    class View(EmptyView):
        """A view of that node alone."""

        def members(self) -> Iterator[Member]:
            """Yield it, with what is looked at."""
            seen = SimpleNamespace(
                node_id=NodeId(LEADERS_HOST), address="127.0.0.1", state=MemberState.SUSPECT
            )
            yield cast("Member", seen)

    def view(self) -> EmptyView:
        """Return a view of one."""
        return self.View()

    def evidence(self) -> tuple[WitnessEvidence, ...]:
        """Return that it is silent."""
        target = NodeId(LEADERS_HOST)
        return (WitnessEvidence(NodeId(id_text(b"n" * 16)), target, 1, ReachKind.SILENT, 2.0),)


async def assign(cluster: Cluster, daemon: Daemon, *numbers: int) -> None:
    """Store an assignment, and push it as a round does."""
    node_id = daemon.session.identity.node_id
    record = a_record(a_service())
    await cluster.write(Put(keys.revision_key(a_key(), record.revision), encode(record)))
    tasks = tuple(a_task(number, a_slot(number), epoch=EPOCH) for number in numbers)
    stored = Assignment(CLUSTER_ID, node_id, EPOCH, StoreRevision(0), tasks)
    await cluster.write(Put(keys.assignment_key(node_id), encode(stored)))
    newest = build_assignment_push(cluster.mirror.snapshot, node_id)
    assert newest is not None
    cluster.streams.push_assignment(newest)


@pytest.fixture
def engine() -> FakeEngine:
    """Return an engine that outlives daemons."""
    seconds = itertools.count(1_700_000_000)
    return FakeEngine(lambda: float(next(seconds)), images=["web:1"])


def attempt_state(cluster: Cluster, number: int) -> AttemptState | None:
    """Return what the leader knows of a task."""
    report = cluster.streams.observations.observed().attempts.get(task_id(number))
    return None if report is None else report.state


def condition(cluster: Cluster, daemon: Daemon) -> str:
    """Return what the leader holds a node to be."""
    nodes = cluster.streams.observations.observed().nodes
    return nodes[daemon.session.identity.node_id].condition.name


async def test_a_node_joins_runs_its_assignment_and_reports(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """From nothing to running tasks that the leader knows of; unlisted ones are forgotten."""
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        await until(lambda: node.session.connection is not None)
        assert node.session.config is not None
        assert node.session.config.record.subnet == "10.192.0.0/23"
        clock, check = SystemClock(), node.session.clock_skew
        assert check.describe_skew(clock.monotonic_s(), clock.unix_s()) == ""
        assert "ahead of" in check.describe_skew(clock.monotonic_s(), clock.unix_s() + 3600.0)
        await assign(cluster, node, 1, 2)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        await until(lambda: attempt_state(cluster, 2) is AttemptState.RUNNING)
        await until(lambda: condition(cluster, node) == "READY")
        await assign(cluster, node, 2)
        await until(lambda: attempt_state(cluster, 1) is None)
        assert attempt_state(cluster, 2) is AttemptState.RUNNING


class Behind(SystemClock):
    """A machine's clock that is an hour behind."""

    def unix_s(self) -> float:
        """Return its time."""
        return super().unix_s() - 3600.0


async def test_task_age_is_right_despite_node_clock_skew(tmp_path: Path) -> None:
    """Node and engine are an hour behind: the leader knows all the same when the task started."""
    engine = FakeEngine(Behind().unix_s, images=["web:1"])
    began_unix_s = SystemClock().unix_s()
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,), clock=Behind()) as node,
    ):
        await until(lambda: node.session.connection is not None)
        await assign(cluster, node, 1)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        report = cluster.streams.observations.observed().attempts[task_id(1)]
        assert began_unix_s <= report.started_unix_s <= SystemClock().unix_s()


async def test_a_new_daemon_resends_everything_with_a_higher_boot_number(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """The leader learns of what runs without anybody touching it."""
    async with scheduler() as (cluster, address):
        async with daemon(tmp_path / "n", engine, (address,)) as node:
            await until(lambda: node.session.connection is not None)
            await assign(cluster, node, 1)
            await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
            life = node.session.identity.life
        async with daemon(tmp_path / "n", engine, (address,)) as node:
            await until(lambda: node.session.connection is not None)
            assert node.session.identity.life > life
            await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
            assert len(engine.containers) == 1


async def test_a_new_leader_confirms_a_held_assignment_and_sends_a_changed_one(
    tmp_path: Path, engine: FakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after a restart of the daemon, whose jobs and singletons wait for that confirmation."""
    received: list[str] = []
    dispatch = Session._dispatch

    async def record(session: Session, message: Down) -> None:
        await dispatch(session, message)
        if isinstance(message, AssignmentPush | AssignmentUnchanged):
            received.append(type(message).__name__)

    async def take_next() -> str:
        await until(lambda: bool(received))
        return received.pop(0)

    monkeypatch.setattr(Session, "_dispatch", record)
    async with scheduler() as (cluster, address):
        async with daemon(tmp_path / "n", engine, (address,)) as node:
            await until(lambda: node.session.connection is not None)
            await assign(cluster, node, 1)
            assert await take_next() == "AssignmentPush"
            await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
            (container_id,) = engine.containers
        cluster.service.end_term()
        async with term(cluster), daemon(tmp_path / "n", engine, (address,)) as node:
            assert await take_next() == "AssignmentUnchanged"
            assert node.agent._assignment_confirmed.is_set()
            await assign(cluster, node, 1, 2)  # its revision counts as sent
            assert await take_next() == "AssignmentPush"
            await until(lambda: attempt_state(cluster, 2) is AttemptState.RUNNING)

            record_with_vip = replace(a_record(a_service()), vip="10.224.0.9")
            await cluster.write(Put(keys.service_key(a_key()), encode(record_with_vip)))
            cluster.service.end_term()
            async with term(cluster):
                assert await take_next() == "AssignmentPush"
                assert node.agent.assigned.projects["shop"].service_addresses[0].vip == "10.224.0.9"
                await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
                assert node.agent.container_ids[task_id(1)] == container_id


async def test_a_node_skips_an_unreachable_scheduler_and_connects_to_the_next(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """It follows the redirection, and goes on looking when nobody is there."""
    async with scheduler() as (_, address):
        dead = HostPort("127.0.0.1", 9)
        async with daemon(tmp_path / "n", engine, (dead, address)) as node:
            await until(lambda: node.session.connection is not None)
            assert node.session.connection is not None
            assert node.session.connection.address == address


async def test_a_node_reports_that_the_last_leaders_host_is_silent(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """Schedulers do not know the node that they run on: the node finds it by the address."""
    folder = tmp_path / "n"
    async with (
        scheduler() as (cluster, address),
        daemon(folder, engine, (address,), Witness()) as node,
    ):
        await until(lambda: node.session.connection is not None)
        cluster.service.end_term()
        await until(lambda: bool(cluster.heard))
        evidence, epoch = cluster.heard[0]
        assert (evidence.target, evidence.reach) == (LEADERS_HOST, ReachKind.SILENT)
        assert epoch == EPOCH


async def test_image_pull_progress_reaches_the_leader(tmp_path: Path, engine: FakeEngine) -> None:
    """Until it is over: reports of tasks meanwhile do not end it. Sizes are all there or unsaid."""
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        leadership = SchedulerLeadership(cluster.mirror, SchedulerId(id_text(b"s" * 16)))
        leadership.begin_term(cluster.streams)

        def pulls() -> list[PullProgress]:
            leadership.publish_state()
            memory = leadership.leader_state()
            assert memory is not None
            return [*memory.image_pulls.get(node.session.identity.node_id, ())]

        await until(lambda: node.session.connection is not None)
        node.agent.set_pull_progress("db:1", Progress(0, 2, 10, 20, has_sizes=False))
        await until(lambda: pulls() == [PullProgress("db:1", 10, 0)])
        node.agent.set_pull_progress("db:1", Progress(0, 2, 10, 50))
        await until(lambda: pulls() == [PullProgress("db:1", 10, 50)])
        await assign(cluster, node, 1)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        assert pulls() == [PullProgress("db:1", 10, 50)]
        node.agent.set_pull_progress("db:1", None)
        await until(lambda: not pulls())


async def test_a_fetch_image_relay_pulls_the_image_and_reports_progress_or_not_found(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """It hears how far that is, and why it is in vain."""
    engine.registry["web:2"] = engine.platform
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        await until(lambda: node.session.connection is not None)

        async def fetch(reference: str) -> list[object]:
            node_id, image = node.session.identity.node_id, ImageFetch(reference)
            async with cluster.service.relays.open(node_id, OpenRelay(fetch_image=image)) as relay:
                return [each async for each in relay.output()]

        (told,) = await fetch("web:2")
        assert isinstance(told, PullProgress)
        assert told.reference == "web:2"
        assert "web:2" in engine.images
        assert await fetch("web:2") == []
        with pytest.raises(NotFound, match="not found") as caught:
            await fetch("web:3")
        assert caught.value.context == {"image": "web:3"}


async def test_a_node_reports_each_slots_anonymous_volumes_with_their_last_use_time(
    tmp_path, engine
) -> None:
    """The node reports them with their slot, as soon as its container runs."""
    engine.image_volumes["web:1"] = ("/data",)
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        await until(lambda: node.session.connection is not None)
        await assign(cluster, node, 1)

        def reported():
            nodes = cluster.streams.observations.observed().nodes
            return nodes[node.session.identity.node_id].anonymous_volumes

        await until(lambda: any(reported().values()))
        (container,) = engine.containers.values()
        assert reported() == {a_slot(1): container.started_unix_s}


async def test_a_removed_volume_is_reported_at_once(tmp_path, engine) -> None:
    """A service cannot start empty on a node that is believed to have a copy."""
    engine.volumes["shop_data"] = "local"
    engine.volume_labels["shop_data"] = ((LABEL_VOLUME_CLUSTER, CLUSTER_ID),)
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        await until(lambda: node.session.connection is not None)
        node_id = node.session.identity.node_id

        def reported():
            return cluster.streams.observations.observed().nodes[node_id].volumes

        await until(lambda: "shop_data" in reported())
        removal = OpenRelay(remove_storage=StorageRemoval(volumes=("shop_data",)))
        async with cluster.service.relays.open(node_id, removal) as relay:
            assert [result.problem async for result in relay.output()] == [""]
        await until(lambda: not reported())


async def test_an_uploaded_archive_is_unpacked_only_once_fully_received(
    tmp_path, engine, monkeypatch
) -> None:
    """The engine removes the old file first, so it must not see the start of an upload alone."""
    events = []
    write_archive, receive = FakeRuntime.write_archive, relay_module.Relay.receive_archive

    async def write(*arguments, **options):
        events.append("unpacking")
        await write_archive(*arguments, **options)

    async def archive(relay):
        async for chunk in receive(relay):
            yield chunk
        events.append("received")

    monkeypatch.setattr(FakeRuntime, "write_archive", write)
    monkeypatch.setattr(relay_module.Relay, "receive_archive", archive)
    entry = tarfile.TarInfo("note")
    entry.size = 3
    async with (
        scheduler() as (cluster, address),
        daemon(tmp_path / "n", engine, (address,)) as node,
    ):
        await until(lambda: node.session.connection is not None)
        await assign(cluster, node, 1)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        request = OpenRelay(copy_to=CopyOptions(TaskTarget(task_id=task_id(1)), "/root"))
        async with cluster.service.relays.open(node.session.identity.node_id, request) as relay:
            await relay.send(entry.tobuf())
            await relay.send(b"new".ljust(1536, b"\0"))
            await relay.end_input()
            assert [message async for message in relay.output()] == []
    (container,) = engine.containers.values()
    assert (events, container.files["/root/note"]) == (["received", "unpacking"], b"new")


async def test_tasks_keep_running_without_a_leader_and_are_reported_in_the_next_term(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """The end of a stream says nothing; the next leader hears all of it."""
    folder = tmp_path / "n"
    async with scheduler() as (cluster, address), daemon(folder, engine, (address,)) as node:
        await until(lambda: node.session.connection is not None)
        await assign(cluster, node, 1)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        cluster.service.end_term()
        await until(lambda: node.session.connection is None)
        report = node.agent.tasks.reports[task_id(1)]
        assert report.state is AttemptState.RUNNING
        again = cluster.service.begin_term(Epoch(EPOCH.generation, EPOCH.create_revision + 1))
        running = asyncio.create_task(cluster.service.run(again))
        try:
            await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        finally:
            running.cancel()
            await asyncio.wait({running})


async def test_a_removed_node_stops_its_tasks(
    tmp_path: Path, engine: FakeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its tasks run elsewhere; also if it was off meanwhile, and starts from its disk."""
    monkeypatch.setattr("dray.node.session.stream.REMOVED_RETRY_DELAY_S", 0.1)
    folder = tmp_path / "n"
    async with scheduler() as (cluster, address):
        async with daemon(folder, engine, (address,)) as node:
            await until(lambda: node.session.connection is not None)
            await assign(cluster, node, 1)
            await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
            node_id = node.session.identity.node_id
        await cluster.write(
            Delete(keys.node_key(node_id)),
            Delete(keys.node_name_key("n1")),
            Delete(keys.assignment_key(node_id)),
        )
        async with daemon(folder, engine, (address,)):
            await until(lambda: not any(each.is_running for each in engine.containers.values()))


async def test_a_leaving_node_waits_until_its_tasks_are_unassigned(
    tmp_path: Path, engine: FakeEngine
) -> None:
    """The leader knows that it leaves; it obeys to the end, and does not connect again."""
    folder = tmp_path / "n"
    async with scheduler() as (cluster, address), daemon(folder, engine, (address,)) as node:
        await until(lambda: node.session.connection is not None)
        await assign(cluster, node, 1)
        await until(lambda: attempt_state(cluster, 1) is AttemptState.RUNNING)
        leaving = asyncio.create_task(node.session.drain_and_leave(WAIT_S))
        node_id = node.session.identity.node_id
        await until(lambda: cluster.streams.observations.observed().nodes[node_id].is_leaving)
        assert not leaving.done()
        await assign(cluster, node)
        await asyncio.wait_for(leaving, WAIT_S)
        assert not [each for each in engine.containers.values() if each.is_running]
