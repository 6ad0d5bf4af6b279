"""A node's builds, with a script as the docker command and a directory as the control groups."""

from __future__ import annotations

import asyncio
import json
import os
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.errors import DeadlineExceeded, InvalidRequest, ResourceExhausted, Unavailable
from dray.images import project_image_name
from dray.node.features.builds import builder, feature, limits
from dray.node.features.builds.cgroups import GROUP_NAME, BuildCgroups
from dray.node.resources.core.capacity import DiskReading
from dray.node.runtime.interface import EngineInfo
from dray.views import ImageInfo
from tests.support.node_builds import ROOT, BuildRelay, make_order, make_queue, make_step, pack

DOCKER = """#!/bin/sh
case $1 in --version) echo Docker version 28.0.0; exit;; esac
[ "$1 $2" = "buildx version" ] && exit {status}
echo "argv $*"; echo "pid $$"; echo "token $API_TOKEN"; cat "$DOCKER_CONFIG/config.json"; echo
case $* in *hang*) exec sleep 1000;; esac
"""
FILES = {"Dockerfile": "FROM busybox"}
GIB = 1024**3


@pytest.fixture
def runtime(tmp_path, monkeypatch):
    """An engine with any image, on a host with a large disk."""
    install_docker(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin{os.pathsep}{os.environ['PATH']}")
    for module in (feature, limits):
        monkeypatch.setattr(module, "BuildCgroups", partial(BuildCgroups, tmp_path / "cgroup"))
    monkeypatch.setattr(limits, "read_disk", lambda path: DiskReading(path, 100 * GIB, 50 * GIB))
    monkeypatch.setattr(builder, "read_node_login", lambda _: b'{"auth": "of-the-node"}')
    runtime = AsyncMock()
    runtime.info.return_value = EngineInfo("28.0.0", "linux", "amd64", "/", True, 2)
    runtime.inspect_image.return_value = ImageInfo(image_id="id", content_digest="c" * 64)
    return runtime


def install_docker(directory: Path, buildx_status: int = 0) -> None:
    """Write the script."""
    (directory / "bin").mkdir(exist_ok=True)
    (directory / "bin/docker").write_text(DOCKER.format(status=buildx_status))
    (directory / "bin/docker").chmod(0o755)


async def list_leftovers(directory: Path) -> list[Path]:
    """Return the directories of builds."""
    return await asyncio.to_thread(lambda: list(directory.glob("*/builds/*")))


async def start_hanging(queue, text: str) -> tuple[BuildRelay, asyncio.Task]:
    """Start a build that never ends, and wait for a text in its output."""
    seen = asyncio.Event()
    relay = BuildRelay(pack(FILES), lambda _: text in relay.output and seen.set())
    task = asyncio.create_task(queue.serve(relay, make_order(make_step("web", target="hang"))))
    await seen.wait()
    return relay, task


@pytest.mark.parametrize("is_tenant", [False, True])
async def test_a_build_sets_only_a_name_by_content_and_shows_no_secret(
    runtime, tmp_path, is_tenant
):
    """A tenant's gets neither a name outside its project nor the node's login."""
    step = make_step(
        "web",
        "registry.example/web:1",
        {"API_TOKEN": "hunter2"},
        args={"API_TOKEN": None, "HOME": None},
        tags=["other"],
        cache_to=["registry.example/cache"],
        cache_from=["type=local,src=/etc", "registry.example/old"],
        platforms=["linux/arm64", "linux/amd64"],
    )
    relay = BuildRelay(pack(FILES))
    await make_queue(runtime, tmp_path).serve(relay, make_order(step, has_project_images=is_tenant))
    reference = "registry.example/web:1-dray-cccccccccccc"
    assert [image.reference for image in relay.images] == [reference]
    name = project_image_name("shop", reference) if is_tenant else reference
    runtime.tag_image.assert_awaited_once_with("id", name)
    assert (
        f"argv build --tag {builder.TEMPORARY_TAG} --cache-from registry.example/old "
        f"--build-arg API_TOKEN {'--build-arg BUILDKIT_CACHE_MOUNT_NS=shop ' * is_tenant}"
        "--platform linux/amd64 --file Dockerfile --cgroup-parent"
    ) in relay.output
    assert "token (hidden)" in relay.output
    assert ("of-the-node" in relay.output) is not is_tenant
    assert not await list_leftovers(tmp_path)


async def test_the_log_hides_a_secret_from_a_file(runtime, tmp_path):
    """The target stands for a step that prints it."""
    definitions, mounts = {"key": {"file": f"{ROOT}/key"}}, [{"source": "key"}]
    step = make_step("web", definitions=definitions, secrets=mounts, target="hunter2")
    relay = BuildRelay(pack({**FILES, "key": "hunter2\n"}))
    await make_queue(runtime, tmp_path).serve(relay, make_order(step))
    assert "--target (hidden)" in relay.output


@pytest.mark.parametrize(
    "options",
    [
        {"context": "/etc"},
        {"context": f"{ROOT}/.."},
        {"context": f"{ROOT}/out"},
        {"context": f"{ROOT}/ignoring"},
        {"dockerfile": "out"},
        {"dockerfile": "../Dockerfile"},
        {"context": "https://git.example/app.git", "dockerfile": "/etc/hostname"},
        {"additional_contexts": {"a": f"{ROOT}/out"}},
        {"additional_contexts": {"a": "oci-layout:///etc"}},
        {"secrets": [{"source": "linked"}]},
        {"secrets": [{"source": "undefined"}]},
        {"secrets": [{"source": "plain", "target": "a,src=/etc/hostname"}]},
        {"ssh": ["default"]},
        {"target": "a\0"},
    ],
    ids=json.dumps,
)
async def test_a_build_gets_no_file_of_the_node(runtime, tmp_path, options):
    """Neither by a path nor by a link."""
    files = {**FILES, "out": tmp_path, "ignoring/.dockerignore": tmp_path / "bin/docker"}
    secrets = {"linked": {"file": f"{ROOT}/out/bin/docker"}, "plain": {"file": f"{ROOT}/a"}}
    relay, order = BuildRelay(pack(files)), make_order(make_step("web", "", {}, secrets, **options))
    with pytest.raises(InvalidRequest):
        await make_queue(runtime, tmp_path).serve(relay, order)
    assert "argv" not in relay.output


@pytest.mark.parametrize("name", ["out/written", "../../../../written"])
async def test_an_archive_writes_nothing_outside_its_directory(runtime, tmp_path, name):
    """Git can store a link and a directory of one name."""
    relay = BuildRelay(pack({"out": tmp_path, name: "text"}))
    with pytest.raises(InvalidRequest, match="cannot unpack"):
        await make_queue(runtime, tmp_path).serve(relay, make_order(make_step("web")))
    assert "written" not in await asyncio.to_thread(os.listdir, tmp_path)


async def test_builds_take_turns_and_end_with_their_relays(runtime, tmp_path):
    """The process and the files are gone when the call returns."""
    queue = make_queue(runtime, tmp_path)
    first, running = await start_hanging(queue, "token")
    second, waiting = await start_hanging(queue, "waiting for another build on host1")
    for relay, task in ((second, waiting), (first, running)):
        relay.closed.set()
        await task
    assert "argv" not in second.output
    pid = first.output.partition("pid ")[2].split()[0]
    command = await asyncio.to_thread(read_command, pid)
    assert (command, await list_leftovers(tmp_path)) == (b"", [])


def read_command(pid: str) -> bytes:
    """Return a process's command line; empty: it has exited."""
    try:
        return Path("/proc", pid, "cmdline").read_bytes()
    except OSError:
        return b""


async def test_a_build_has_a_timeout(runtime, tmp_path):
    """The error names the setting."""
    queue = make_queue(runtime, tmp_path, build_timeout_s=1.0)
    with pytest.raises(DeadlineExceeded, match="build_timeout_s"):
        await queue.serve(BuildRelay(pack(FILES)), make_order(make_step("web", target="hang")))


@pytest.mark.parametrize(("free_bytes", "kept_bytes"), [(GIB // 10, 0), (10 * GIB, 10 * GIB)])
async def test_a_build_that_fills_the_disk_is_stopped(
    runtime, tmp_path, monkeypatch, free_bytes, kept_bytes
):
    """If the disk is nearly full, the whole cache goes."""
    queue, trimmed = make_queue(runtime, tmp_path), asyncio.Queue()
    runtime.remove_build_cache = lambda kept_bytes: trimmed.put(kept_bytes)
    _, task = await start_hanging(queue, "token")
    monkeypatch.setattr(limits, "read_disk", lambda path: DiskReading(path, 100 * GIB, free_bytes))
    with pytest.raises(ResourceExhausted):
        await task
    trimming = asyncio.create_task(queue.trim_cache())
    assert await trimmed.get() == kept_bytes
    trimming.cancel()


async def test_a_node_without_buildx_names_the_package(runtime, tmp_path):
    """Another node may have it."""
    await asyncio.to_thread(install_docker, tmp_path, buildx_status=1)
    step = make_step("web", additional_contexts={"all": ROOT})
    with pytest.raises(Unavailable, match=r"(?s)needs buildx.*install docker-buildx"):
        await make_queue(runtime, tmp_path).serve(BuildRelay(pack(FILES)), make_order(step))


async def test_a_new_daemon_removes_what_a_build_has_left(runtime, tmp_path):
    """Otherwise it does not ask the engine."""
    queue = make_queue(runtime, tmp_path)
    await queue.remove_leftovers()
    assert not runtime.mock_calls
    await asyncio.to_thread(os.makedirs, tmp_path / "data/builds/old/commit")
    await queue.remove_leftovers()
    assert not await list_leftovers(tmp_path)
    runtime.remove_image.assert_awaited_once_with(builder.TEMPORARY_TAG)


def test_the_groups_of_steps_are_limited_on_cgroup_v2(tmp_path):
    """Also those of an engine that ignores the parent; those of containers are not."""
    steps = (GROUP_NAME, "docker/buildkit", "system.slice/system.slice:docker:abc")
    groups = (*steps, "docker/0123", "system.slice/docker-0123.scope")
    (tmp_path / "cgroup.controllers").touch()
    for group in groups:
        (tmp_path / group).mkdir(parents=True)
        (tmp_path / group / "memory.max").touch()
        (tmp_path / group / "cpu.weight").touch()
    (tmp_path / "proc/7").mkdir(parents=True)
    (tmp_path / "proc/7/oom_score_adj").touch()
    (tmp_path / steps[2] / "cgroup.procs").write_text("7\n")
    cgroups = BuildCgroups(tmp_path, tmp_path / "proc")
    assert cgroups.create()
    assert cgroups.apply_limits(GIB)
    for name, value in (("memory.max", str(GIB)), ("cpu.weight", "10")):
        assert [(tmp_path / group / name).read_text() for group in groups] == [value] * 3 + [""] * 2
    assert (tmp_path / "proc/7/oom_score_adj").read_text() == "1000"
