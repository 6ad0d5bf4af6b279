"""Real engines: a node's builds with each of Docker's builders, and their limits."""

from __future__ import annotations

import asyncio
import json
import pickle
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dray.cluster.builds import BuildOrder
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.utils.polling import poll_blocking
from tests.lab import Host, Lab, releases, upstream
from tests.support.node_builds import ROOT, make_order, make_step, pack

BASE = "FROM dray-test/busybox:1\n"
MIB = 1024**2
BUILDERS: dict[str, dict[str, Any]] = {
    "built-in": {"releases": ("bookworm",)},
    "buildx": {"releases": ("trixie",)},
    "containerd": {"releases": ("sid",), "engine": {"features": {"containerd-snapshotter": True}}},
    "legacy": {"releases": ("trixie",)},
}


@pytest.fixture(scope="module", params=BUILDERS)
def builder(request: pytest.FixtureRequest) -> str:
    """Which builder the node has."""
    return str(request.param)


@pytest.fixture(scope="module")
def host(builder: str) -> Iterator[Host]:
    """A host with that builder."""
    with Lab.up(1, **BUILDERS[builder]) as lab:
        (host,) = lab.hosts
        programs = {"docker": ("/usr/local/bin", upstream.build("docker-cli-28"))}
        if builder in ("buildx", "containerd"):
            programs["docker-buildx"] = (
                "/usr/lib/docker/cli-plugins",
                upstream.build("docker-buildx"),
            )
        host.exec(["rm", "-f", "/usr/local/bin/docker"])
        for name, (place, source) in programs.items() if builder != "built-in" else ():
            host.exec(["mkdir", "-p", place])
            host.exec(["cp", source / name, place])
        yield host


def build(
    host: Host, order: BuildOrder, files: Mapping[str, str | Path], **settings: Any
) -> tuple[str, dict[str, Any]]:
    """Return the output and the result of a build, which must leave nothing behind."""
    job = pickle.dumps((order, pack(files), settings)).hex()
    argv = [sys.executable, "-m", "tests.support.node_builds"]
    text = host.exec(argv, stdin_text=job, cwd=releases.CHECKOUT, timeout_s=120).stdout
    output, _, result = text.rstrip().rpartition("\n")
    check_nothing_is_left(host)
    return output, json.loads(result)


def check_nothing_is_left(host: Host) -> None:
    """Fail for a build's file, limit, process, tag or container."""
    assert not host.exec(["find", "/var/lib/builds", "-mindepth", "3"]).stdout
    groups = ("-name", "dray_build*", "-o", "-path", "*/memory/*buildkit")
    assert not host.exec(["find", "/sys/fs/cgroup", *groups]).stdout
    assert not re.findall("sleep 77|docker build", host.exec(["ps", "-eo", "args"]).stdout)
    assert not host.docker.images.list("dray.invalid/build")
    attempts = poll_blocking(
        0.1, 30.0
    )  # the legacy builder removes its container in the background
    assert any(not host.docker.api.containers(all=True) for _ in attempts)


def test_an_image_is_built_on_another_without_moving_a_tag(host: Host) -> None:
    """Another project has the base's name. A repetition gives the same names."""
    host.docker.images.get("dray-test/busybox:1").tag("shop-base")
    foreign = host.docker.images.get("shop-base").id
    order = make_order(
        make_step("web", "localhost:5000/web:1", target="app", args={"V": "2"}, tags=["other"]),
        make_step("base", context=f"{ROOT}/base"),
    )
    files: dict[str, str | Path] = {
        "base/Dockerfile": f"{BASE}RUN echo base >/base\n",
        "Dockerfile": "FROM shop-base AS app\nARG V\nCOPY . /app\nRUN echo $V >/v\nFROM scratch",
        ".dockerignore": "base\nDockerfile\n.dockerignore",
        "link": Path("/etc/hostname"),
    }
    _, result = build(host, order, files)
    assert [image["service"] for image in result["images"]] == ["base", "web"]
    reference = result["images"][1]["reference"]
    assert reference.startswith("localhost:5000/web:1-dray-")
    script = "cat /base /v; ls /app; readlink /app/link"
    shown = host.docker.containers.run(reference, ["sh", "-c", script], remove=True)
    assert shown.split() == [b"base", b"2", b"link", b"/etc/hostname"]
    assert host.docker.images.get("shop-base").id == foreign
    assert not host.docker.images.list("other")
    assert build(host, order, files)[1] == result


def test_secrets_reach_the_step_but_not_the_log(host: Host, builder: str) -> None:
    """Only the same project gets that step from the cache. The legacy builder has no secrets."""
    step = make_step(
        "web",
        variables={"S": "first-value", "API_TOKEN": "second-value"},
        definitions={"a": {"environment": "S"}, "b": {"file": f"{ROOT}/b"}},
        secrets=[{"source": "a"}, {"source": "b"}],
        args={"API_TOKEN": None},
    )
    mounts = "--mount=type=secret,id=a --mount=type=secret,id=b"
    run = f"RUN {mounts} echo got $(cat /run/secrets/a) $API_TOKEN $(cat /run/secrets/b)"
    files = {"Dockerfile": f"{BASE}ARG API_TOKEN\n{run}", "b": "plain"}
    output, result = build(host, make_order(step), files)
    if builder == "legacy":
        assert "install docker-buildx" in result["problem"]
    else:
        assert "got (hidden) (hidden) plain" in output
        assert "-value" not in output
        assert "got (hidden) (hidden) plain" not in build(host, make_order(step), files)[0]
        preview = replace(make_order(step), project="shop-preview", has_project_images=True)
        assert "got (hidden) (hidden) plain" in build(host, preview, files)[0]


@pytest.mark.parametrize(
    ("script", "settings", "problem"),
    [
        ("head -c 400000000 /dev/zero | tail", {"build_memory": 64 * MIB}, "run out of memory"),
        ("head -c 400000000 /dev/zero >/f; sleep 77", {"build_disk": 64 * MIB}, "build_disk"),
        ("sleep 77", {"build_timeout_s": 3.0}, "not finished within 3s"),
        ("printf 'CAN%s\\n' CEL; sleep 77", {}, ""),
        ("false", {}, "failed with status 1"),
    ],
    ids=("memory", "disk", "time", "cancelled", "failed"),
)
def test_a_build_is_stopped(host: Host, script: str, settings: Any, problem: str) -> None:
    """It gives no image, and leaves nothing."""
    files = {"Dockerfile": f"{BASE}RUN {script}"}
    _, result = build(host, make_order(make_step("web")), files, **settings)
    assert not result["images"]
    assert problem in result["problem"] if problem else not result["problem"]


def test_a_step_yields_to_containers(host: Host) -> None:
    """It is also the first choice of the OOM killer."""
    wait = "until grep -qx 1000 /proc/self/oom_score_adj; do sleep 0.1; done"
    files = {"Dockerfile": f"{BASE}RUN {wait}"}
    assert build(host, make_order(make_step("web")), files, build_timeout_s=20.0)[1]["images"]


def test_the_cache_is_trimmed_to_a_size(host: Host, builder: str) -> None:
    """What fits stays."""
    files = {"Dockerfile": f"{BASE}RUN head -c 9000000 /dev/urandom >/f"}
    (image,) = build(host, make_order(make_step("web")), files)[1]["images"]
    host.docker.images.remove(image["reference"])  # Docker does not count the layers of images

    async def trim() -> list[int]:
        runtime = DockerRuntime(host.docker_socket)
        freed = [await runtime.remove_build_cache(kept_bytes=size) for size in (4096 * MIB, MIB)]
        await runtime.close()
        return freed

    within, beyond = asyncio.run(trim())
    assert within == 0
    assert beyond >= 9_000_000 or builder == "legacy"
