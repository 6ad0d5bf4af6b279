"""Restored data of a real PostgreSQL is checked on a real engine, beside the live database."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.model import AttemptState, ImageOptions, Mount, MountKind, ProjectParts, VolumeSpec
from dray.node.features.volumes.backups.health_check import check_restored_data
from dray.node.runtime.interface import LogQuery
from tests.contract.runtime.rig import DockerRig
from tests.integration.node.volume_files import describe
from tests.lab import Host, debian
from tests.lab.images import Image, image_archive
from tests.lab.releases import made_once
from tests.support.clusters.node_agent import Rig, a_task, an_entry, task_id

REFERENCE = "dray-test/postgres-with-check:1"
BIN = "usr/lib/postgresql/15/bin"
ENTRYPOINT = """#!/bin/sh
set -e
if [ ! -d /data/pg ]; then
    initdb -D /data/pg -U shop -A trust --no-locale --no-sync --wal-segsize 1
    echo "create table orders as select 42 as id" | postgres --single -F -D /data/pg postgres
fi
ls /sys/class/net >/data/interfaces
ls /cache >/data/cached
touch /cache/entry
test -f /kept/conftest.py
exec postgres -F -D /data/pg -c listen_addresses='*' -c unix_socket_directories= -c jit=off
"""
QUERY = 'psql -h "$(hostname)" -U shop -Atc "select id from orders" postgres | grep -x 42'
PARTS = ProjectParts(
    "shop",
    volumes=(VolumeSpec("cache", "shop_cache"), VolumeSpec("data", "shop_data")),
    creatable_volumes=("shop_cache", "shop_data"),
)


def collect_postgres_files() -> dict[str, Path]:
    """Return PostgreSQL with its libraries: this machine's, or else Debian's."""
    root = Path("/")
    if not (root / BIN / "postgres").exists():
        packages = ("libc-bin", "postgresql-15", "tzdata")
        root = made_once(
            "postgres-bookworm",
            lambda path: debian.make("bookworm", path, packages, variant="extract"),
        )
    paths = {f"/{BIN}/{name}" for name in ("initdb", "postgres", "psql")}
    loader = next(root.glob("lib/*/ld-linux*.so*")).relative_to(root)
    for program in sorted(paths):
        # The image has no ld.so.cache, so it finds only libraries in the default directories.
        command = ["chroot", str(root), f"/{loader}", "--inhibit-cache", "--list", program]
        listing = debian.run_here(command)
        paths.update(word for word in listing.split() if word.startswith("/"))
    paths.update(f"/{BIN[:-4]}/lib/{name}.so" for name in ("dict_snowball", "plpgsql"))
    paths.update(("/usr/share/zoneinfo/UTC", "/usr/share/zoneinfo/GMT"))
    shared = (root / "usr/share/postgresql/15").rglob("*")
    paths.update(f"/{path.relative_to(root)}" for path in shared if path.is_file())
    files = {path: root / path[1:] for path in sorted(paths)}
    # An absolute link must stay inside the root.
    return {
        path: root / file.readlink().relative_to("/")
        if file.is_symlink() and file.readlink().is_absolute()
        else file
        for path, file in files.items()
    }


@pytest.fixture
def host(rig: DockerRig) -> Host:
    """A host with an image that runs as `nobody`, and whose check reads a row every 30 s."""
    base = Image(
        "dray-test/postgres-base:1",
        {**collect_postgres_files(), "/entrypoint": ENTRYPOINT},
        {
            "Cmd": ["/entrypoint"],
            "Env": [f"PATH=/bin:/{BIN}"],
            "Healthcheck": {"Test": ["CMD-SHELL", QUERY], "StartPeriod": 60 * 10**9},
        },
    )
    rig.host.load_images(image_archive([base]))
    prepare = "mkdir /data /cache && chown nobody /data /cache"
    container = rig.host.docker.containers.run(
        base.reference, ["sh", "-c", prepare], detach=True, network_mode="none"
    )
    assert container.wait()["StatusCode"] == 0
    container.commit(*REFERENCE.split(":"), changes=["USER nobody", 'CMD ["/entrypoint"]'])
    container.remove()
    return rig.host


def pause_and_copy(host: Host, container_id: str, *copies: Path) -> list[Path]:
    """Copy the data as a crash would leave it; return the directories of the live volumes."""
    host.docker.api.pause(container_id)
    data, cache = (
        host.outside_path(host.docker.volumes.get(name).attrs["Mountpoint"])
        for name in ("shop_data", "shop_cache")
    )
    assert "eth0" in (data / "interfaces").read_text()
    for copy in copies:
        subprocess.run(["cp", "-a", data, copy], check=True)
    return [data, cache]


def assert_isolated(host: Host, restored: Path, live_id: str) -> None:
    """Assert that the trial had no network and an empty cache, and that nothing of it is left."""
    assert "eth0" not in (restored / "interfaces").read_text()
    assert (restored / "cached").read_text() == ""
    assert [container.id for container in host.containers(with_ended=True)] == [live_id]
    assert {volume.name for volume in host.docker.volumes.list()} == {"shop_cache", "shop_data"}


@pytest.mark.timeout(300)  # where Debian's packages have to be unpacked first
async def test_backup_verification_passes_valid_postgres_data_and_fails_damaged_data(
    rig: DockerRig, host: Host, tmp_path: Path
) -> None:
    """The live database and its volumes stay as they are."""
    node = await asyncio.to_thread(Rig, tmp_path / "node", rig.connect, network="bridge")
    node.wait_s = 60.0
    mounts = tuple(Mount(MountKind.VOLUME, name, f"/{name}") for name in ("data", "cache"))
    mounts += (Mount(MountKind.BIND, str(Path(__file__).parent), "/kept", read_only=True),)
    entry = an_entry("db", image=ImageOptions(REFERENCE), mounts=mounts)
    sound, damaged = tmp_path / "sound", tmp_path / "damaged"

    async def check(directory: Path) -> str:
        directories = {"shop_data": str(directory)}
        return await check_restored_data(
            agent, runtime, SystemClock(), task_id=task_id(1), directories=directories
        )

    async with node.daemon() as agent, rig.runtime() as runtime:
        await node.assign(a_task(1, "db"), entries=(entry,), parts=PARTS)
        live_id = (await node.reached(AttemptState.RUNNING)).container_id
        async with runtime.logs(live_id, LogQuery(follow=True)) as lines:
            while b"ready to accept connections" not in (await anext(lines)).data:
                continue
        volumes = await asyncio.to_thread(pause_and_copy, host, live_id, sound, damaged)
        before = await asyncio.to_thread(lambda: [describe(path) for path in volumes])

        proof = await check(sound)
        assert proof.startswith("shop/db became healthy on it after ")
        assert float(proof.split()[-2]) < 25  # the image's interval is 30 s
        await asyncio.to_thread(assert_isolated, host, sound, live_id)

        await asyncio.to_thread((damaged / "pg/global/pg_control").write_bytes, bytes(8192))
        with pytest.raises(FailedPrecondition, match="shop/db exited with code") as caught:
            await check(damaged)
        assert "database files are incompatible with server" in caught.value.message
        await asyncio.to_thread(assert_isolated, host, damaged, live_id)

        assert await asyncio.to_thread(lambda: [describe(path) for path in volumes]) == before
        assert [state.container_id for state in agent.tasks.states.values()] == [live_id]
        await asyncio.to_thread(host.docker.api.unpause, live_id)
