"""Nodes that store local directories with the real code, on fake engines."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from types import SimpleNamespace

from dray.clock import SystemClock
from dray.cluster.directories import make_directory_volume_name
from dray.model import ProjectParts
from dray.node.features.directories.feature import declare_directories
from dray.node.runtime.core.volumes import build_volume_request, plan_volumes
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.local.directories import LocalDirectories
from dray.node.volumes.local.mirrors import Mirrors
from dray.node.volumes.transfers import VolumeTransfers
from dray.scheduler.features.directories.core import list_users
from dray.scheduler.nodes.core.directories import Version
from dray.scheduler.nodes.directories import copy_version
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import node_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

NAME = make_directory_volume_name("shop", "./conf")
COMPOSE = "name: shop\nservices: {web: {image: web, volumes: ['./conf:/conf']}}"


class Pipe:
    """Both ends of a relay."""

    def __init__(self):
        self.copied_bytes = 0
        self.up, self.down = asyncio.Queue(), asyncio.Queue()
        self.node = SimpleNamespace(
            send=self.up.put,
            send_in_chunks=self.up.put,
            receive_archive=lambda: drain(self.down),
            run_until_closed=lambda work: work,
            copied_bytes=0,
        )
        self.send, self.output = self.down.put, lambda: drain(self.up)
        self.end_input = lambda: self.down.put(None)


async def drain(queue):
    """Yield a queue's items up to None, or raise one."""
    while (item := await queue.get()) is not None:
        if isinstance(item, Exception):
            raise item
        yield item


class Rig:
    """Two nodes that run the real feature on fake engines."""

    def __init__(self, made, root):
        self.made, self.root, self.nodes = made, root, {}
        self.log = made.first.environment.log
        for number in (1, 2):
            engine = FakeEngine(SystemClock().unix_s)
            runtime = FakeRuntime(engine)
            self.nodes[node_id(number)] = SimpleNamespace(
                engine=engine,
                runtime=runtime,
                directories=LocalDirectories(runtime, root / f"n{number}", self.log),
                mirrors=Mirrors(runtime, root / f"mirrors{number}", f"n{number}", self.log),
                volume_transfers=VolumeTransfers(runtime, self.log),
                agent=SimpleNamespace(volumes_changed=ChangeSignal()),
                clock=SystemClock(),
                cluster_id="cluster",
            )
        made.lead()
        self._open_scripted, made.first.relays.open = made.first.relays.open, self._open

    @contextlib.asynccontextmanager
    async def _open(self, target, request):
        if request.directory is None:
            async with self._open_scripted(target, request) as relay:
                yield relay
            return
        pipe, node = Pipe(), self.nodes[target]
        serve = declare_directories(node).relays["directory"]
        task = asyncio.create_task(serve(node, pipe.node, request.directory))
        task.add_done_callback(lambda _: task.cancelled() or pipe.up.put_nowait(task.exception()))
        try:
            yield pipe
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def write(self, files):
        """Write files below the root."""

        def write():
            for name, text in files.items():
                (self.root / name).parent.mkdir(parents=True, exist_ok=True)
                (self.root / name).write_text(text)

        await asyncio.to_thread(write)

    async def read(self, directory="volume"):
        """Return the files of a directory."""
        paths = (self.root / directory).iterdir()
        return await asyncio.to_thread(lambda: {path.name: path.read_text() for path in paths})

    async def up(self, *flags):
        """Deploy the checkout; return the exit status and the messages."""
        file = str(self.root / "laptop/compose.yaml")
        status, _, messages = await run_command(self.made, "up", "-d", "-f", file, *flags)
        return status, messages

    async def start(self, client, number):
        """Do what the planner, the distribution and an agent do for a first task."""
        spec, node = (await client.get_project("shop")).spec, self.nodes[node_id(number)]
        await self.made.write(
            Put(volume_key("shop", NAME), encode(VolumePin("shop", NAME, node_id(number), 1, True)))
        )
        [(version, users)] = list_users(self.made.first.mirror.snapshot).items()
        assert (version, users) == (
            Version("shop", spec.volumes[0].local.digest),
            {node_id(number)},
        )
        await copy_version(self.made.first.environment, version, node_id(number))
        await asyncio.to_thread(Path.mkdir, self.root / "volume")
        await node.runtime.ensure_volume(build_volume_request(spec.volumes[0], "shop", "cluster"))
        node.engine.volume_directories[NAME] = str(self.root / "volume")
        parts = ProjectParts("shop", volumes=spec.volumes)
        mounts = plan_volumes(spec.services[0].task.container.mounts, parts, "cluster").mounts
        assert await node.directories.prepare_mounts(mounts, parts, is_tenant=False) == mounts


@contextlib.asynccontextmanager
async def two_nodes(root):
    """Give a rig with a checkout, and a client of the follower."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 2)
        rig = Rig(made, root)
        await rig.write(
            {"laptop/compose.yaml": COMPOSE, "laptop/conf/a": "1", "laptop/conf/b": "2"}
        )
        yield rig, client
