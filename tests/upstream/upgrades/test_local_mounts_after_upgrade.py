"""After an upgrade, an unchanged `dray up` leaves every kind of local mount as it was deployed."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from tests.compatibility.mixed_cluster import EARLIER, FIRST, PREVIOUS, unpack
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import node_id
from tests.upstream.upgrades.local_mount_project import (
    MOUNTS,
    list_files,
    write_compose_file,
    write_sources,
)

WITHOUT_DIRECTORIES = ("6a298c4b", "8a848b55", "8eed1854")
# From another computer, those releases refused all other kinds.
COPYABLE = ("missing", "config", "ro-file", "ro-key", "ro-small", "ro-tree", "ro-empty", "replicas")
BOOT_ID = Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@pytest.fixture(scope="module", params=(*EARLIER, PREVIOUS))
def release(request, tmp_path_factory):
    """Give a commit, and the directory with its programs."""
    return request.param, unpack(request.param, tmp_path_factory.mktemp("programs"))


async def deploy_with(release, made, file):
    """Run the `dray up` of an earlier commit, which decides the form of each mount."""
    commit, programs = release
    environment = {"PYTHONPATH": str(programs), "DRAY_HOST": str(made.first.address)}
    command = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "cli" if commit == FIRST else "dray.cli"),
        *("up", "-d", "-f", file),
        env={**os.environ, **environment, "DRAY_INSECURE": "1"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await command.communicate()
    assert command.returncode == 0, output.decode()


def become_node(made):
    """Let n1 have this kernel, by which every release recognizes its own host."""
    nodes = dict(made.observed.nodes)
    node = nodes[node_id(1)]
    nodes[node_id(1)] = replace(node, info=replace(node.info, boot_id=BOOT_ID))
    made.observed = replace(made.observed, nodes=nodes)
    made.lead()


async def pin_other_volumes(made):
    """Give n1 the volumes that are not in place, as their first tasks would."""
    snapshot = made.first.mirror.snapshot
    pinned = {pin.volume for pin in snapshot.volume_pins.values()}
    for name in {volume.name for volume in snapshot.projects["site"].spec.volumes} - pinned:
        pin = VolumePin("site", name, node_id(1), 1, True)
        await made.write(Put(volume_key("site", name), encode(pin)))


@pytest.mark.parametrize("caller", ["laptop", "node"])
async def test_an_unchanged_up_stores_no_revision_and_moves_no_file(tmp_path, release, caller):
    """Without a new revision or another volume, no container is replaced."""
    has_all = caller == "node" or release[0] not in WITHOUT_DIRECTORIES
    kinds, settings = MOUNTS if has_all else COPYABLE, {"image": "web"}
    if caller == "node" and release[0] in WITHOUT_DIRECTORIES:  # as those releases demanded
        settings["deploy"] = {"placement": {"constraints": ["node.hostname == n1"]}}
    root = tmp_path / "checkouts"
    await asyncio.to_thread(write_sources, root / "site")
    file = str(await asyncio.to_thread(write_compose_file, root / "site", kinds, **settings))
    async with two_nodes(tmp_path) as (rig, _):

        async def find_volume_directory(name):
            await asyncio.to_thread((tmp_path / name).mkdir, exist_ok=True)
            return str(tmp_path / name)

        rig.nodes[node_id(1)].runtime.find_volume_directory = find_volume_directory
        if caller == "node":
            become_node(rig.made)

        async def observe():
            snapshot = rig.made.first.mirror.snapshot
            files = await asyncio.to_thread(list_files, root)
            volumes = {volume.key: volume.name for volume in snapshot.projects["site"].spec.volumes}
            return dict(snapshot.services), volumes, dict(snapshot.volume_pins), files

        await deploy_with(release, rig.made, file)
        await pin_other_volumes(rig.made)
        before = await observe()
        assert {key.service for key in before[0]} == set(kinds)
        has_places = any(record.spec.local_paths for record in before[0].values())
        assert has_places == (release[0] in ("df158fcf", PREVIOUS))
        status, _, messages = await run_command(rig.made, "up", "-d", "-f", file)
        assert status == 0, messages
        for now, then in zip(await observe(), before, strict=True):
            assert now == then
