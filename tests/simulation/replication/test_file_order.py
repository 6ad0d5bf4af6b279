"""A holder has a database and its uploads from one round, or else the newer uploads."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.errors import Unavailable
from dray.model import VolumeSpec
from dray.scheduler.features.volumes.attempt import Attempt
from dray.scheduler.features.volumes.connection import NodePair
from dray.scheduler.features.volumes.core import file_order, health
from dray.scheduler.features.volumes.core.operations import Step
from dray.scheduler.features.volumes.core.snapshots import find_replica
from dray.scheduler.features.volumes.steps.replicas import Failover
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.snapshot import VolumeKey
from tests.simulation.replication.operation_scenarios import AppliedWorld
from tests.simulation.replication.pool import Volume
from tests.simulation.replication.world import run_story
from tests.support.builders import PROJECT

DATABASE, UPLOADS = "shop_data", "shop_uploads"


async def start_with_uploads(world, **options):
    """Start a database whose every write also goes to a volume of another group."""
    world.use_defaults()
    world.transfer_s = 0.05
    await world.start()
    source, record = world.checker.home, world.read_snapshot().projects[PROJECT]
    every = {key: {"replication_interval_s": value} for key, value in options.items()}
    volumes = (*record.spec.volumes, VolumeSpec("uploads", UPLOADS, copies=2))
    volumes = tuple(replace(volume, **every.get(volume.key, {})) for volume in volumes)
    pin = world.checker.pins[DATABASE]
    pin = replace(pin, volume=UPLOADS, replication=replace(pin.replication, leases=()))
    uploads = source.pool.volumes[UPLOADS] = Volume()
    database, flush = source.pool.volumes[DATABASE], source.flush

    def flush_both():
        flush()
        uploads.writes = database.writes

    source.flush = flush_both
    world._put(keys.volume_key(PROJECT, UPLOADS), pin)
    record = replace(record, spec=replace(record.spec, volumes=volumes))
    world._put(keys.project_key(PROJECT), record)
    await asyncio.sleep(30.0)


def disturb_uploads(patch, source, *, fails):
    """Make the transfers of the uploads fail or take 25 s, in rounds of the leader and of nodes."""
    transfer, execute = NodePair.transfer_snapshot, source.peer.rounds._execute

    async def disturb(volume):
        if volume.spec.name == UPLOADS:
            if fails:
                raise Unavailable("the transfer broke")
            await asyncio.sleep(25.0)

    async def transfer_badly(pair, volume, *arguments):
        await disturb(volume)
        await transfer(pair, volume, *arguments)

    async def execute_badly(command, stream=None):
        if command.action is ReplicaAction.SEND:
            await disturb(command.volumes[0])
        return await execute(command, stream)

    patch.setattr(NodePair, "transfer_snapshot", transfer_badly)
    patch.setattr(source.peer.rounds, "_execute", execute_badly)


def find_last_write_s(holder, name):
    """Return the time of the newest write that a holder has of a volume."""
    return max(item.writes[-1][1] for item in holder.pool.snapshots[name].values())


async def watch_order(holder, duration_s):
    """Check the order of a holder's replicas for some time."""
    for _ in range(round(duration_s / 0.05)):
        await asyncio.sleep(0.05)
        assert find_last_write_s(holder, UPLOADS) >= find_last_write_s(holder, DATABASE)


@pytest.fixture(autouse=True)
def _know_the_database(monkeypatch):
    monkeypatch.setattr(file_order, "is_store", lambda _: True)


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True], ids=["slow", "failing"])
@pytest.mark.parametrize("route", ["direct", "relayed", "without a leader"])
def test_the_files_are_never_older_than_the_database(monkeypatch, route, fails):
    """The database's replica waits for them, and catches up afterwards."""

    async def story(world):
        await start_with_uploads(world)
        source, holder = world.checker.home, world.other
        if route == "relayed":
            source.peer.rounds._find_address = lambda _: None
        elif route == "without a leader":
            world.stop_leader(world.leaders[-1])
        with monkeypatch.context() as patch:
            disturb_uploads(patch, source, fails=fails)
            await watch_order(holder, 70.0)
        if fails and world.leaders:
            assert "waits for shop/uploads" in world.checker.pins[DATABASE].replication.problem
        await watch_order(holder, 60.0)
        lag_s = world.loop.time() - find_last_write_s(holder, DATABASE)
        assert lag_s < (17.0 if route == "relayed" else 5.0)

    assert run_story(1, story, AppliedWorld).checker.violations == []


@pytest.mark.slow
@pytest.mark.parametrize("every", [{}, {"data": 60.0}, {"data": 60.0, "uploads": 20.0}], ids=str)
@pytest.mark.parametrize("route", ["direct", "relayed", "without a leader"])
def test_a_failover_would_find_the_files_of_the_databases_round(route, every):
    """Newer files may lack what old rows refer to. This holds between the two transfers too."""

    async def story(world):
        await start_with_uploads(world, **every)
        source, holder, term = world.checker.home, world.other, world.leaders[-1].parts.term
        database, files = term.list_groups(term.view().snapshot)
        if route == "relayed":
            source.peer.rounds._find_address = lambda _: None
        elif route == "without a leader":
            world.stop_leader(world.leaders[-1])

        def find_last_write(group, database_ids=()):
            [volume] = group.volumes
            report = holder.pool.execute(ReplicaCommand(ReplicaAction.INSPECT, (volume.for_node,)))
            report = file_order.drop_incomplete_round(group, report, database_ids)
            chosen = find_replica(group.volumes, report).snapshot_id
            return chosen, holder.pool.snapshots[volume.pin.volume][chosen].writes[-1][1]

        await asyncio.sleep(40.0)
        for _ in range(2_000):
            await asyncio.sleep(0.04)
            database_id, written_s = find_last_write(database)
            assert 0 <= find_last_write(files, [database_id])[1] - written_s < 1.0
            assert world.loop.time() - written_s < 1.6 * files.interval_s

    assert run_story(1, story, AppliedWorld).checker.violations == []


def test_a_power_cut_between_the_two_transfers_discards_the_incomplete_round(monkeypatch):
    """The files choose the same round before the database has failed over, and afterwards."""

    async def story(world):
        await start_with_uploads(world)
        source, holder, term = world.checker.home, world.other, world.leaders[-1].parts.term
        execute, failover = source.peer.rounds._execute, Failover(term, None)

        async def lose_power(command, stream=None):
            if command.action is ReplicaAction.SEND and command.volumes[0].spec.name == DATABASE:
                world.loop.call_soon(source.power_off)
                await asyncio.Event().wait()
            return await execute(command, stream)

        async def check_files():
            files = term.list_groups(term.view().snapshot)[1]
            chosen = (await failover.preview(files, None)).snapshot.snapshot_id
            assert 0 <= holder.pool.snapshots[UPLOADS][chosen].writes[-1][1] - written_s < 1.0

        monkeypatch.setattr(source.peer.rounds, "_execute", lose_power)
        await world.wait_for(lambda: "not lost" * (not term.view().is_lost(source.node_id)), 60.0)
        written_s = find_last_write_s(holder, DATABASE)
        assert find_last_write_s(holder, UPLOADS) > written_s + 1.0
        await check_files()
        await world.wait_for(lambda: "no failover" * (world.checker.home is source), 90.0)
        await asyncio.sleep(1.0)
        await check_files()

    assert run_story(1, story, AppliedWorld).checker.violations == []


def test_a_handover_moves_the_database_only_after_the_last_files_have_arrived(monkeypatch):
    """Otherwise a power cut in between would leave rows without their files."""

    async def story(world):
        await start_with_uploads(world)
        source, holder = world.checker.home, world.other
        disturb_uploads(monkeypatch, source, fails=False)
        world.set_drained(source, is_drained=True)
        await world.wait_for(lambda: "not moved" * (world.checker.home is source), 400.0)
        uploads = world.read_snapshot().volume_pins[VolumeKey(PROJECT, UPLOADS)]
        assert uploads.node_id == holder.node_id or uploads.operation.snapshot_id

    assert run_story(1, story, AppliedWorld).checker.violations == []


def test_a_stopped_database_does_not_wait_for_the_service_of_the_files_to_stop(monkeypatch):
    """That service may wait for the database to serve again, as a member of a presumed set does."""
    finish = Attempt.finish

    async def finish_unless_uploads_stop(attempt, *arguments, **options):
        if (attempt.pins[0].volume, attempt.operation.step) == (UPLOADS, Step.STOP):
            await asyncio.Event().wait()
        await finish(attempt, *arguments, **options)

    async def story(world):
        await start_with_uploads(world)
        source, holder = world.checker.home, world.other
        monkeypatch.setattr(Attempt, "finish", finish_unless_uploads_stop)
        world.set_drained(source, is_drained=True)
        await world.wait_for(lambda: "not moved" * (world.checker.home is source), 20.0)
        assert world.read_snapshot().volume_pins[VolumeKey(PROJECT, UPLOADS)].is_held
        last_write_s = source.pool.volumes[UPLOADS].writes[-1][1]
        assert find_last_write_s(holder, UPLOADS) == last_write_s

    assert run_story(1, story, AppliedWorld).checker.violations == []


def test_a_long_wait_for_the_files_is_reported(monkeypatch):
    """No round fails meanwhile, although the database's replica gets older."""
    monkeypatch.setattr(health, "FILES_WAIT_REPORTED_S", 10.0)

    async def story(world):
        def get_problem():
            return world.checker.pins[DATABASE].replication.problem

        await start_with_uploads(world)
        with monkeypatch.context() as patch:
            disturb_uploads(patch, world.checker.home, fails=False)
            cause = "waits for the transfer of shop/uploads"
            await world.wait_for(lambda: "not reported" * (cause not in get_problem()), 60.0)
        await world.wait_for(get_problem, 60.0)

    assert run_story(1, story, AppliedWorld).checker.violations == []
