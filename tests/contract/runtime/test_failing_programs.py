"""A program of the node that fails, hangs or breaks off its output gives a `DrayError`.

The node's loops report such an error and go on; any other exception would end them.
"""

from __future__ import annotations

import asyncio
import os

import pytest

from dray.daemon.log import get_logger
from dray.errors import DrayError
from dray.machine import tools
from dray.node.network.linux import wireguard
from dray.node.volumes.pool import blocking, btrfs
from dray.node.volumes.pool.pool import SNAPSHOT_RECORD, Pool
from dray.node.volumes.pool.snapshots import SnapshotRecord, Snapshots
from dray.restic import process
from tests.support.servers.restic import open_repository

SCRIPTS = {
    "fails": "echo 'Input/output error' >&2; exit 1",
    "hangs": "exec sleep 9999",
    "is cut off": "printf '[{\"a\\tb'; kill -KILL $$",
    "ends early": "printf '[{\"a\\tb'",
}


async def discard(_):
    """Take a piece of a stream."""


async def generate():
    """Yield a stream that does not fit into a pipe."""
    yield bytes(4 * 2**20)


CALLS = {
    "btrfs send": lambda pool: Snapshots(pool).send("db", "s1", "", discard),
    "btrfs receive": lambda pool: Snapshots(pool).receive(
        "db", "s2", SnapshotRecord("shop", "db", "first", "", 0.0, 0.0), generate()
    ),
    "nft -f": lambda _: asyncio.to_thread(wireguard.write_guard_table, ""),
    "wg show": lambda _: asyncio.to_thread(wireguard.read_endpoints, 1),
    "wg set": lambda _: asyncio.to_thread(wireguard.set_endpoints, 1, {}),
    "restic snapshots": lambda pool: open_repository(pool.directory, pool.root).list_snapshots(()),
}
# Nothing reads the output of these, except the other node's `btrfs receive`.
_WITHOUT_OUTPUT = ("btrfs send", "nft -f", "wg set")


@pytest.fixture
def pool(tmp_path, monkeypatch):
    """Return a pool of plain directories, with one snapshot."""
    monkeypatch.setattr(btrfs, "measure_space", lambda _: (2**40, 2**40))
    pool = Pool(tmp_path, tmp_path / "pool", None, get_logger("test"))
    pool.root = tmp_path / "pool"
    for directory in ("staging", "snapshots/db/s1"):
        (pool.root / directory).mkdir(parents=True)
    (pool.root / "snapshots/db/s1" / SNAPSHOT_RECORD).touch()
    return pool


@pytest.fixture
def program(call, behaviour, tmp_path, monkeypatch):
    """Put a script in place of the program that a call runs."""
    path = tmp_path / "bin" / call.split()[0]
    path.parent.mkdir()
    version = '[ "$1" = version ] && exec echo restic 0.17'
    path.write_text(f"#!/bin/sh\n{version}\n{SCRIPTS[behaviour]}\n")
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)
    monkeypatch.setitem(tools._ENVIRONMENT, "PATH", os.environ["PATH"])
    if behaviour == "hangs":
        monkeypatch.setattr(tools, "TOOL_TIMEOUT_S", 0.2)
        monkeypatch.setattr(blocking, "STALL_TIMEOUT_S", 0.2)
        for name in ("POLL_INTERVAL_S", "CONNECT_TIMEOUT_S", "STOP_TIMEOUT_S"):
            monkeypatch.setattr(process, name, 0.2)


@pytest.mark.usefixtures("program")
@pytest.mark.parametrize(
    ("call", "behaviour"),
    [
        (call, behaviour)
        for call in CALLS
        for behaviour in SCRIPTS
        if not (behaviour == "ends early" and call in _WITHOUT_OUTPUT)
    ],
)
async def test_a_misbehaving_program_gives_an_error_and_stores_nothing(call, pool):
    """No process is left behind either."""
    with pytest.raises(DrayError):
        await CALLS[call](pool)
    assert await asyncio.to_thread(os.listdir, pool.root / "snapshots/db") == ["s1"]
