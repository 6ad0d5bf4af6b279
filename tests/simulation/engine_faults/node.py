"""A node's agent and pool with the real adapters, in virtual time, on an `Endpoint`."""

from __future__ import annotations

import itertools
import selectors
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume
from dray.daemon.log import get_logger
from dray.model import (
    Assignment,
    ImageOptions,
    Mount,
    MountKind,
    ProjectParts,
    ServiceKey,
    SlotKey,
    VolumeSpec,
)
from dray.node.network.docker_network import DockerNetworkClient
from dray.node.runtime.core.volumes import build_volume_request
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.volumes.pool import btrfs, records
from dray.node.volumes.pool.engine_volumes import EngineVolumes
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.node.volumes.pool.store import ReplicaStore
from dray.node.volumes.transfers import VolumeTransfers
from tests.simulation.engine_faults.endpoint import Endpoint
from tests.simulation.scheduler.virtual_time_loop import InlineExecutor, LoopClock, run_virtual
from tests.support.clusters import node_agent
from tests.support.clusters.node_agent import CLUSTER, EPOCH, NODE, Rig, a_task, an_entry

LOG = get_logger("test")
REPLICATED = ReplicaVolume("blog", VolumeSpec("db", "blog_db"), "first")


class _NeverPaused:
    is_paused = False

    async def __call__(self):
        pass


class Node:
    """One host. The projects shop, blog and wiki each have an image and a volume."""

    def __init__(self, directory, socket_path, clock):
        self.clock, self.socket_path = clock, socket_path
        self.engine = Endpoint(clock)
        (directory / "btrfs").mkdir()
        self.pool = Pool(directory / "pool", directory / "btrfs", None, LOG)
        self.rig = Rig(directory / "data", self._connect)
        self.compose = ComposeEngine(socket_path)
        self._numbers = itertools.count(1)

    def _connect(self):
        self.runtime = PoolRuntime(self.socket_path, self.pool)
        self.network = DockerNetworkClient(self.socket_path, self.runtime.failures)
        return self.runtime

    async def assign(self, **numbers):
        """Assign one task of each project; a new number brings a new image and a new volume."""
        tasks, entries, parts = [], [], []
        for project, number in numbers.items():
            mounts = (Mount(MountKind.VOLUME, "data", "/data"),)
            entry = an_entry(
                image=ImageOptions(f"{project}:{number}"), mounts=mounts, keeps_container=True
            )
            entries.append(
                replace(entry, service=ServiceKey(project, "web"), service_revision=number)
            )
            slot = SlotKey(project, "web", 1)
            tasks.append(replace(a_task(number), slot=slot, service_revision=number))
            volume = VolumeSpec("data", f"{project}_{number}")
            parts.append(ProjectParts(project, volumes=(volume,), creatable_volumes=(volume.name,)))
        revision = next(self._numbers)
        assignment = Assignment(CLUSTER, NODE, EPOCH, revision, tuple(tasks), tuple(entries))
        assert await self.rig.agent.apply_assignment(assignment, parts) is None

    async def create_replicated_volume(self):
        """Put a volume of blog into the pool."""
        name, labels = "blog_db", build_volume_request(REPLICATED.spec, "blog", CLUSTER).labels
        for part in ("volumes/blog_db/data", "owners", "snapshots", "staging"):
            (self.pool.directory.with_name("btrfs") / part).mkdir(parents=True)
        assert await self.pool.open()
        records.write_owner(self.pool, name, records.Owner("blog", "db", "first"))
        await EngineVolumes(self.pool, self.runtime).ensure(name, dict(labels), is_pooled=True)

    async def execute(self, command):
        """Execute a command on the pool."""
        parts = (VolumeTransfers(self.runtime, LOG), self.rig.agent.pauses, self.clock, LOG)
        return await ReplicaStore(self.pool, self.runtime, *parts, lambda: None).execute(
            command, cluster_id=CLUSTER, opened_boottime_s=0.0, read=None, write=None
        )

    async def take_snapshot(self):
        """Do a source's part of a round of replication; return how long that took."""
        snapshot_id, started_s = f"s{next(self._numbers)}", self.clock.monotonic_s()
        command = ReplicaCommand(ReplicaAction.SNAPSHOT, (REPLICATED,), snapshot_id)
        report = await self.execute(command)
        assert report.volumes[0].is_writable
        assert report.volumes[0].snapshots[-1].snapshot_id == snapshot_id
        return self.clock.monotonic_s() - started_s

    async def wait_for(self, holds, timeout_s):
        """Wait for a condition; raise what has ended the agent meanwhile."""
        for _ in range(round(timeout_s / 0.5)):
            if self.rig.running.done():
                self.rig.running.result()
            if holds():
                return
            await self.clock.sleep(0.5)
        reports = self.rig.agent.tasks.reports.values()
        states = [(report.attempt, report.state.name, report.reason) for report in reports]
        raise AssertionError(f"not within {timeout_s} s: {states}")


def run_on_node(scenario, directory, monkeypatch):
    """Run a scenario to its end. Plain directories stand in for the subvolumes of btrfs."""
    monkeypatch.setattr(btrfs, "is_btrfs", lambda _: True)
    monkeypatch.setattr(btrfs, "measure_space", lambda _: (2**40, 2**40))
    monkeypatch.setattr(btrfs, "create_snapshot", lambda old, new, **_: shutil.copytree(old, new))
    monkeypatch.setattr("os.fsync", lambda _: None)

    async def main(loop):
        # Time passes only while no socket is ready; both ends of each are in this loop.
        selector, pass_time = loop._selector, loop._selector.select
        selector.select = lambda s: selectors.DefaultSelector.select(selector, 0) or pass_time(s)
        loop.set_default_executor(InlineExecutor())
        clock = LoopClock(loop, _NeverPaused())
        monkeypatch.setattr(node_agent, "SystemClock", lambda: clock)
        with tempfile.TemporaryDirectory() as short:  # a socket's path has at most 107 bytes
            node = Node(directory, Path(short, "engine"), clock)
            async with node.engine.serve(node.socket_path):
                await scenario(node)

    run_virtual(main)
