"""Replication by the cluster's defaults keeps the same promises as by a file's keys."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

import pytest

from dray.cluster.replication import ReplicaAction
from dray.errors import FailedPrecondition
from dray.model import ClusterRecord, Mount, MountKind, ProjectSpec, VolumeSpec
from dray.scheduler.features.volumes.core.operations import Step
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.volume_records import ProtectionRecord
from dray.views import ProtectionDefaults
from tests.simulation.replication import faults
from tests.simulation.replication.pool import Pool
from tests.simulation.replication.world import World, run_story
from tests.support.builders import CLUSTER_ID, PROJECT, a_container, a_key, a_record, a_service


class WorldWithDefaults(World):
    """Its file has no keys; the defaults have the present `copies` and `loss_max_s`."""

    is_mounted = True

    def deploy(self) -> None:
        """Store the project, the defaults, and a failover delay of 0."""
        pairs = zip(self.volume_keys, self.volume_names, strict=True)
        spec = ProjectSpec(PROJECT, volumes=tuple(VolumeSpec(*pair) for pair in pairs))
        mounted = self.volume_keys if self.is_mounted else self.volume_keys[:1]
        mounts = tuple(Mount(MountKind.VOLUME, key, f"/{key}") for key in mounted)
        service = a_service("db", container=replace(a_container(), mounts=mounts))
        defaults = ProtectionDefaults("", self.copies, self.loss_max_s)
        self._put(keys.PROTECTION_KEY, ProtectionRecord((defaults,)))
        self._put(keys.CLUSTER_KEY, ClusterRecord(CLUSTER_ID, has_explicit_failover_delay=True))
        self._put(keys.project_key(PROJECT), ProjectRecord(spec))
        self._put(keys.service_key(a_key("db")), a_record(service))
        self.allow_conversions()


@pytest.mark.parametrize("number", range(4))
def test_random_faults_with_default_volume_protection_violate_no_invariant(number):
    """One writer, a bounded loss, no destroyed writes; afterwards everything is repaired."""
    story = faults.play_overlapping_faults if number else faults.play_single_faults
    assert run_story(number, story, WorldWithDefaults).checker.violations == []


async def start_plain(world, volume_keys=("data",)):
    """Start the service on plain volumes; only the first is mounted, so each is a group."""
    world.node_count, world.copies, world.loss_max_s = 3, 1, 0.0
    world.volume_keys, world.is_mounted = volume_keys, False
    await world.start()
    home, world.copies = world.checker.home, 2
    home.pool._list_mounted = lambda: ["shop_data"] if home.list_users("shop_data") else []
    return home.pool


def list_steps(world):
    """Return the step of each volume's running operation."""
    operations = (pin.running_operation for pin in world.checker.pins.values())
    return [operation.step if operation else "" for operation in operations]


@pytest.mark.parametrize("changes_leader", [False, True])
def test_a_project_runs_until_all_of_its_volumes_are_copied(changes_leader):
    """The database must not stop for its own volume, and then wait for the uploads."""

    async def story(world):
        pool = await start_plain(world, ("data", "uploads"))
        pool.copy_s["shop_uploads"], world.checker.may_writer_stop = 200.0, False
        world.deploy()
        await asyncio.sleep(100.0)
        if changes_leader:
            await faults.change_leader(world, world.checker.home, 1.0)
        await asyncio.sleep(70.0)
        assert list_steps(world) == [Step.PREPARE, Step.PREPARE]
        world.checker.may_writer_stop = True
        await asyncio.sleep(60.0)
        assert all(volume.is_pooled for volume in pool.volumes.values())
        assert world.format_history().count("stops its writer") == 1

    assert run_story(0, story, WorldWithDefaults).checker.violations == []


def test_a_conversion_that_fails_after_its_stop_is_retried_ever_more_rarely():
    """Each attempt pauses the service, and no user has to ask for the next."""

    async def story(world):
        pool, attempts_s = await start_plain(world), []

        def execute(command):
            if command.action is ReplicaAction.MOVE_INTO_POOL and len(attempts_s) < 3:
                attempts_s.append(world.loop.time())
                raise FailedPrecondition("a process changed a file")
            return Pool.execute(pool, command)

        pool.execute = execute
        world.deploy()
        await asyncio.sleep(400.0)
        gaps_s = [later - earlier for earlier, later in itertools.pairwise(attempts_s)]
        assert gaps_s == [pytest.approx(62.0, abs=3.0), pytest.approx(122.0, abs=3.0)]
        assert "dray tries again later" in world.checker.pins["shop_data"].replication.problem
        await asyncio.sleep(60.0)
        assert pool.volumes["shop_data"].is_pooled

    assert run_story(0, story, WorldWithDefaults).checker.violations == []
