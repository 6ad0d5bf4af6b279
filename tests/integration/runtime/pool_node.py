"""A node with a real btrfs pool, on a real or a fake engine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

from dray.clock import SystemClock
from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaReport, ReplicaVolume
from dray.daemon.log import get_logger
from dray.model import Mount, MountKind, VolumeSpec
from dray.names import ClusterId
from dray.node.runtime.core.volumes import build_volume_request
from dray.node.transfer.channel import PIECE_BYTES_MAX
from dray.node.volumes.capture import PauseRegistry
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.runtime import PoolRuntime
from dray.node.volumes.pool.store import ReplicaStore
from dray.node.volumes.transfers import VolumeTransfers
from tests.contract.runtime.rig import DockerRig, FakeRig, Program, ended
from tests.lab import Host
from tests.support.fakes.engine import FakeProgram

MIB = 1024**2
CLUSTER_ID = ClusterId("c" * 26)
LOG = get_logger("test")


def a_volume(key: str = "db", lineage: str = "first", project: str = "shop") -> ReplicaVolume:
    """Return the volume shop_KEY."""
    return ReplicaVolume(project, VolumeSpec(key, f"shop_{key}"), lineage)


DB = a_volume()


def list_ids(report) -> list[str]:
    """Return the snapshots of a report's only volume."""
    (volume,) = report.volumes
    return [snapshot.snapshot_id for snapshot in volume.snapshots]


async def run(*command: object, check: bool = True) -> str:
    """Run a program, and return its output."""
    arguments = list(map(str, command))
    done = await asyncio.to_thread(subprocess.run, arguments, capture_output=True, check=check)
    return done.stdout.decode()


def mount_of(volume: ReplicaVolume = DB, target: str = "/data") -> Mount:
    """Return a container's mount of a volume."""
    return Mount(MountKind.VOLUME, volume.spec.name, target)


class OutsideRuntime(PoolRuntime):
    """Translates the engine's paths, which are those of a lab host's mount namespace."""

    def __init__(self, host: Host, pool: Pool) -> None:
        super().__init__(host.docker_socket, pool)
        self._host = host

    async def info(self):
        """Return the engine's description, with its directory as the test sees it."""
        info = await super().info()
        return replace(info, data_root=str(self._host.outside_path(info.data_root)))

    async def find_volume_directory(self, name: str) -> str:
        """Return a volume's directory as the test sees it."""
        return str(self._host.outside_path(await super().find_volume_directory(name)))


class Node:
    """The storage side of a node."""

    def __init__(self, pool: Pool, runtime, rig: DockerRig | None = None) -> None:
        self.pool, self.runtime, self.rig, self.clock = pool, runtime, rig, SystemClock()
        self.transfers = VolumeTransfers(runtime, LOG)
        self.pauses = PauseRegistry(pool.directory.with_name("pauses"), self.clock)
        self.store = ReplicaStore(
            pool, runtime, self.transfers, self.pauses, self.clock, LOG, lambda: None
        )

    async def do(self, action: str, *volumes, read=None, write=None, **fields) -> ReplicaReport:
        """Execute a command; by default on `DB`."""
        return await self.store.execute(
            ReplicaCommand(ReplicaAction[action], volumes or (DB,), **fields),
            cluster_id=CLUSTER_ID,
            opened_boottime_s=self.clock.boottime_s(),
            read=read,
            write=write,
        )

    async def create(self, volume: ReplicaVolume = DB, *, is_replicated: bool = True) -> None:
        """Create a volume as for a task."""
        request = build_volume_request(volume.spec, volume.project, CLUSTER_ID)
        await self.store.prepare_for_task([request], [request] * is_replicated, [])
        assert await self.runtime.ensure_volume(request) is None

    async def locate(self, name: str = "shop_db") -> Path:
        """Return the directory of a volume's files."""
        found = await self.runtime.find_volume_directory(name)
        return Path(found) if found else self.pool.get_data_directory(name)

    async def write(self, content: bytes, name: str = "shop_db", file: str = "file") -> None:
        """Write a file in a volume."""
        await asyncio.to_thread((await self.locate(name) / file).write_bytes, content)

    async def read(self, name: str = "shop_db", file: str = "file") -> bytes:
        """Read a file of a volume."""
        return await asyncio.to_thread((await self.locate(name) / file).read_bytes)

    async def list_directory(self, *directories: str) -> list[str]:
        """Return the entries of some of the pool's directories."""
        listed = [await asyncio.to_thread(os.listdir, self.pool.root / d) for d in directories]
        return sorted(name for names in listed for name in names)

    async def list_volumes(self) -> list[str]:
        """Return the names of all Docker volumes."""
        return sorted(v.name for v in (await self.runtime.list_storage(with_sizes=False)).volumes)

    async def run_shell(self, script: str, mount: Mount | None = None) -> str:
        """Run a container that must succeed, and return its id."""
        program = Program(("sh", "-ec", script), FakeProgram())
        request = self.rig.request(program, mounts=(mount or mount_of(),))
        container = await ended(self.runtime, request)
        assert container.exit_code == 0
        return container.container_id

    async def send(self, snapshot_id: str, parent_id: str = "") -> bytes:
        """Return the stream of a snapshot of `DB`."""
        pieces = []

        async def write(piece: bytes) -> None:
            assert len(piece) <= PIECE_BYTES_MAX
            pieces.append(piece)

        await self.do("SEND", snapshot_id=snapshot_id, parent_id=parent_id, write=write)
        return b"".join(pieces)

    async def receive(self, snapshot_id: str, stream: bytes, error=None) -> ReplicaReport:
        """Store a stream as a snapshot of `DB`; `error` is raised at its end."""

        async def read() -> AsyncIterator[bytes]:
            for start in range(0, len(stream), 65_536):
                yield stream[start : start + 65_536]
            if error:
                raise error

        return await self.do("RECEIVE", snapshot_id=snapshot_id, read=read)


@contextlib.asynccontextmanager
async def open_node(
    directory: Path, rig: DockerRig | None = None, size_bytes: int = 512 * MIB
) -> AsyncIterator[Node]:
    """Give a node. With a real engine its pool exists, and the engine's host has mounted it too."""
    pool = Pool(directory / "pool", None, size_bytes, LOG)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(pool.close)
        if rig is None:
            node = Node(pool, FakeRig().connect())
            stack.push_async_callback(node.store.live_copies.close)
            yield node
            return
        await pool.create()
        device = await asyncio.to_thread(find_device, pool)
        await asyncio.to_thread(rig.host.exec, ["mount", "-o", "noatime", device, pool.root])
        stack.push_async_callback(
            asyncio.to_thread, rig.host.exec, ["umount", pool.root], check=False
        )
        stack.push_async_callback(asyncio.to_thread, rig.clean)
        runtime = OutsideRuntime(rig.host, pool)
        stack.push_async_callback(runtime.close)
        node = Node(pool, runtime, rig)
        stack.push_async_callback(node.store.live_copies.close)
        yield node


def find_device(pool: Pool) -> str:
    """Return the loop device of a mounted pool."""
    mounts = map(str.split, Path("/proc/self/mounts").read_text().splitlines())
    return next(source for source, point, *_ in mounts if point == str(pool.root))
