"""Replication by the cluster's defaults keeps the same promises as by a file's keys."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.model import ClusterRecord, Mount, MountKind, ProjectSpec, VolumeSpec
from dray.scheduler.features.volumes.core.operations import Kind
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.volume_records import ProtectionRecord
from dray.views import ProtectionDefaults
from tests.simulation.replication import faults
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


def test_enabling_replication_converts_one_volume_at_a_time():
    """One command must not pause the whole cluster."""
    moments = set()

    async def story(world):
        world.node_count, world.copies, world.loss_max_s = 3, 1, 0.0
        world.volume_keys, world.is_mounted = ("data", "idle", "spare"), False
        await world.start()

        def note_conversions():
            running = {name: pin.running_operation for name, pin in world.checker.pins.items()}
            moments.add(tuple(n for n, op in running.items() if op and op.kind == Kind.CONVERT))

        world.on_command, world.copies = note_conversions, 2
        world.deploy()
        await asyncio.sleep(20.0)

    run_story(0, story, WorldWithDefaults)
    assert moments - {()} == {("shop_data",), ("shop_idle",), ("shop_spare",)}
