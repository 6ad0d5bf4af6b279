"""After an upgrade, an unchanged `dray up` leaves every kind of local mount as it was deployed."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tests.compatibility.local_mount_project import (
    MOUNTS,
    list_files,
    write_compose_file,
    write_sources,
)
from tests.compatibility.mixed_cluster import OLD_PACKAGES, MixedCluster, list_running, unpack
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.lab.etcd import EtcdCluster
from tests.support.builders import node_id

FIRST, LATEST = "3e6b784", "85678aa7"
WITHOUT_DIRECTORIES = ("6a298c4b", "8a848b55", "8eed1854")
# From another computer, those releases refused all other kinds.
COPYABLE = ("missing", "config", "ro-file", "ro-key", "ro-small", "ro-tree", "ro-empty", "replicas")
COMMITS = (FIRST, *WITHOUT_DIRECTORIES, "70e288b2", LATEST)
BOOT_ID = Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@pytest.fixture(scope="module", params=COMMITS)
def release(request, tmp_path_factory):
    """Give a commit, and the directory with its programs."""
    packages = OLD_PACKAGES if request.param == FIRST else ()
    return request.param, unpack(request.param, tmp_path_factory.mktemp("programs"), packages)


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
        rig.nodes[node_id(1)].runtime.find_volume_directory = AsyncMock(
            side_effect=lambda name: (
                os.makedirs(tmp_path / name, exist_ok=True) or str(tmp_path / name)
            )
        )
        if caller == "node":
            become_node(rig.made)

        async def observe():
            snapshot = rig.made.first.mirror.snapshot
            files = await asyncio.to_thread(list_files, root)
            volumes = snapshot.projects["site"].spec.volumes
            return dict(snapshot.services), volumes, dict(snapshot.volume_pins), files

        await deploy_with(release, rig.made, file)
        before = await observe()
        assert {key.service for key in before[0]} == set(kinds)
        assert not any(record.spec.local_paths for record in before[0].values())
        status, _, messages = await run_command(rig.made, "up", "-d", "-f", file)
        assert status == 0, messages
        assert await observe() == before


@pytest.mark.timeout(400)
def test_the_containers_of_a_real_cluster_survive_the_upgrade_and_a_rollback(lab_factory, tmp_path):
    """This release's `dray up` also meets the earlier daemons."""
    lab = lab_factory(1)
    (host,) = lab.hosts
    # On the file system of Docker's volumes, so that single files are linked.
    root = Path("/var/lib/docker/sites")
    outside = host.outside_path(root)
    settings = {"image": "dray-test/busybox:1", "command": ["sleep", "9999"]}
    write_sources(outside / "site")
    write_compose_file(outside / "site", MOUNTS, **settings)
    up = ("up", "-f", f"{root}/site/compose.yaml", "--timeout", "150s")
    with EtcdCluster(1, tmp_path / "etcd", hosts=[host]) as etcd:
        cluster = MixedCluster(lab, etcd, unpack(LATEST, tmp_path / "programs", ()), "dray.cli")

        def switch_daemons(programs):
            cluster.programs = programs
            cluster.schedulers[1].kill()
            cluster.start_scheduler(host)
            cluster.nodes[1].kill()
            cluster.start_node(host)
            cluster.wait_ready(1)

        def check_unchanged_up(programs):
            cluster.programs = programs
            cluster.dray(*up, limit_s=180)
            assert (list_running(lab), list_files(outside)) == before

        try:
            cluster.init(host)
            cluster.start_scheduler(host)
            cluster.start_node(host)
            cluster.wait_ready(1)
            cluster.dray(*up, limit_s=180)
            before = list_running(lab), list_files(outside)
            assert len(before[0]) == len(MOUNTS) + 1
            check_unchanged_up({})
            switch_daemons({})
            check_unchanged_up({})

            # A new revision of each service stores its places.
            write_compose_file(outside / "site", MOUNTS, **settings, deploy={"labels": ["a=1"]})
            before = before[0], list_files(outside)
            check_unchanged_up({})
            check_unchanged_up({})
            switch_daemons(cluster.earlier)
            check_unchanged_up(cluster.earlier)
        except Exception as error:
            error.add_note(cluster.ends_of_logs())
            raise
        finally:
            cluster.end()
