"""Real fence processes renew a lease over UDP, and stop a volume's writers when it expires."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.cluster.replication import HeldLeases, LeaseAssignment, WitnessAddress, WriteLease
from dray.daemon.log import get_logger
from dray.errors import DrayError
from dray.node.fence import Fence, stop_fence
from dray.node.fence.core import LeaseTiming
from dray.node.fence.files import STATE_FILE_NAME, RunFiles, find_process

TIMING = LeaseTiming(lease_s=5.0, silence_s=5.5, renew_interval_s=0.1, remaining_min_s=3.0)
ADDRESSES = {"holder": "127.0.74.1", "witness": "127.0.74.2"}
FREEZER_V1 = Path("/sys/fs/cgroup/freezer")


class FencedNodes:
    """Two nodes on loopback addresses, and containers that are made of namespaces and cgroups."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.volume = f"test_{secrets.token_hex(8)}"  # no other process mounts it
        self.containers: dict[str, tuple[subprocess.Popen, Path]] = {}
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.bind((ADDRESSES["holder"], 0))
            self.port = udp.getsockname()[1]
        for node in ADDRESSES:
            (directory / node).mkdir()
        lease = self.lease = WriteLease(secrets.token_bytes(32), ("witness", "unreachable"))
        addresses = (
            WitnessAddress("unreachable", "no address"),
            WitnessAddress("witness", ADDRESSES["witness"]),
        )
        self.held = LeaseAssignment(1, 5, (HeldLeases(self.volume, (lease,)),), (), addresses)
        self.witnessed = LeaseAssignment(1, 5, witnessed=(lease,))

    def fence(self, node: str, timing: LeaseTiming = TIMING) -> Fence:
        """Return the handle of a new daemon."""
        path, log = self.directory / node, get_logger(node)
        address = ADDRESSES[node]
        return Fence(path, path, node, address, SystemClock(), log, port=self.port, timing=timing)

    async def pid(self, node: str) -> int | None:
        """Return the pid of a node's fence process."""
        return await asyncio.to_thread(find_process, RunFiles(self.directory / node))

    def start_container(self, target: str = "db", *, is_frozen: bool = False) -> str:
        """Start a process that mounts the volume, ignores SIGTERM and exits with 5 on SIGUSR1."""
        container_id = secrets.token_hex(32)
        hierarchy = FREEZER_V1 if FREEZER_V1.is_dir() else FREEZER_V1.parent
        cgroup = hierarchy / f"dray-test-{os.getpid()}-{container_id}"
        paths = (self.directory / "pool/volumes" / self.volume / "data", self.directory / target)
        for path in (*paths, cgroup):
            path.mkdir(parents=True, exist_ok=True)
        script = (
            'echo $$ > "$3/cgroup.procs"; mount --bind "$1" "$2"; trap "" TERM; '
            'trap "exit 5" USR1; echo; while :; do sleep 0.05; done'
        )
        command = ["unshare", "--mount", "sh", "-ec", script, "sh", *paths, cgroup]
        process = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.containers[container_id] = (process, cgroup)
        with process.stdout:
            assert process.stdout.readline()
        if is_frozen:
            freeze(cgroup, is_frozen=True)
        return container_id

    def close(self) -> None:
        """End all processes."""
        for node in ADDRESSES:
            stop_fence(self.directory / node)
        for process, cgroup in self.containers.values():
            process.kill()
            freeze(cgroup, is_frozen=False)
            process.wait()
            while (cgroup / "cgroup.procs").read_text():  # its `sleep`
                time.sleep(0.01)
            cgroup.rmdir()


def freeze(cgroup: Path, *, is_frozen: bool) -> None:
    """Freeze or thaw a cgroup."""
    if cgroup.parent == FREEZER_V1:
        (cgroup / "freezer.state").write_text("FROZEN" if is_frozen else "THAWED")
    else:
        (cgroup / "cgroup.freeze").write_text(str(int(is_frozen)))


@pytest.fixture
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FencedNodes]:
    """Return nodes without leases, in a directory that is short enough for a socket's path."""
    with contextlib.closing(FencedNodes(tmp_path_factory.mktemp("fence"))) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def supervise(fence: Fence) -> AsyncIterator[None]:
    """Run a daemon's supervising loop."""
    task = asyncio.create_task(fence.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_writers_stop_before_the_lease_is_revoked(nodes: FencedNodes) -> None:
    """They survive a crash of the fence, and are stopped without a daemon, even when frozen."""
    obeying, deaf = [await asyncio.to_thread(nodes.start_container) for _ in range(2)]
    frozen = await asyncio.to_thread(nodes.start_container, is_frozen=True)
    monitor = await asyncio.to_thread(nodes.start_container, f"host/volumes/{nodes.volume}/_data")
    holder, witness = nodes.fence("holder"), nodes.fence("witness")
    holder.set_stop_signals({obeying: signal.SIGUSR1})
    revoking = replace(nodes.witnessed, to_revoke=(nodes.lease.lease_id,))

    def list_exit_codes() -> list[int | None]:
        return [process.poll() for process, _ in nodes.containers.values()]

    async with asyncio.timeout(30):
        await asyncio.gather(holder.assign(nodes.held), witness.assign(nodes.witnessed))
        while not (await holder.assign(nodes.held))[0].is_acquired:
            await asyncio.sleep(0.02)
        assert not (await witness.assign(revoking))[0].is_revoked

        os.kill(await nodes.pid("holder"), signal.SIGKILL)
        holder = nodes.fence("holder")
        assert await holder.find_expiring(["other", nodes.volume]) == nodes.volume
        async with supervise(holder):
            while await holder.find_expiring([nodes.volume]):
                await asyncio.sleep(0.02)
        assert list_exit_codes() == [None] * 4

        await holder.assign(replace(nodes.held, revision=6, addresses=()))  # a partition
        while not (await witness.assign(revoking))[0].is_revoked:
            await asyncio.sleep(0.05)
    assert list_exit_codes() == [5, -9, -9, None]
    for container_id in (obeying, deaf, frozen, monitor):
        has_stopped = await asyncio.to_thread(nodes.fence("holder").has_stopped, container_id)
        assert has_stopped == (container_id != monitor)
    assert await holder.find_expiring([nodes.volume]) == nodes.volume


async def test_the_fence_process_starts_with_the_first_lease_and_exits_without_any(
    nodes: FencedNodes,
) -> None:
    """It reports a busy port, writes only changes, is replaced on an upgrade, and then exits."""
    fence, state_file = nodes.fence("witness"), nodes.directory / "witness" / STATE_FILE_NAME
    assert await fence.assign(LeaseAssignment(1, 4)) == ()
    assert await asyncio.to_thread(os.listdir, state_file.parent) == []
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((ADDRESSES["witness"], nodes.port))
        with pytest.raises(DrayError, match=f"UDP port {nodes.port} .* already in use"):
            await fence.assign(nodes.witnessed)
    (before,) = await fence.assign(nodes.witnessed)
    pid, written = await nodes.pid("witness"), await asyncio.to_thread(state_file.stat)
    (after,) = await nodes.fence("witness").assign(replace(nodes.witnessed, revision=7))
    assert after.silent_s > before.silent_s
    assert (await asyncio.to_thread(state_file.stat)).st_mtime_ns == written.st_mtime_ns
    with pytest.raises(DrayError, match="outdated"):
        await fence.assign(replace(nodes.witnessed, revision=6))
    assert await nodes.pid("witness") == pid

    fence = nodes.fence("witness", replace(TIMING, renew_interval_s=0.2))
    await fence.assign(replace(nodes.witnessed, revision=8))
    assert await nodes.pid("witness") not in (pid, None)
    assert await fence.assign(LeaseAssignment(1, 9)) == ()
    async with asyncio.timeout(5):
        while await nodes.pid("witness"):
            await asyncio.sleep(0.02)
    with pytest.raises(DrayError, match="outdated"):
        await nodes.fence("witness").assign(nodes.witnessed)


async def test_a_fence_that_a_shutdown_has_stopped_stays_stopped(nodes: FencedNodes) -> None:
    """A late assignment from the leader does not start it again."""
    fence = nodes.fence("witness")
    await fence.assign(nodes.witnessed)
    await fence.stop()
    with pytest.raises(DrayError, match="did not confirm"):
        await fence.assign(nodes.witnessed)
    assert await nodes.pid("witness") is None
