"""`up --build --pull` pulls the bases of builds, and a dry run of `pull` finds the last one."""

import io
from types import SimpleNamespace

import pytest

from dray.compose import Build
from dray.deploy.images import base_images
from dray.deploy.images.build_graph import find_final_base
from dray.deploy.images.docker_client import LocalImage
from dray.errors import FailedPrecondition
from dray.utils.programs import ProgramResult

STAGES = """
ARG PYTHON=3.14
FROM golang:1 AS tools
FROM python:$PYTHON AS Runtime
RUN python - <<'END'
from redis import Redis
END
FROM runtime
COPY --from=tools /a /a
"""
PULLED = LocalImage("sha256:1", "sha256:2", platforms=("linux/arm64",))
BUILT = LocalImage("sha256:1")
IN_CONTAINERD = LocalImage("sha256:1", "sha256:1")


def make_build(service, dockerfile, **options):
    """Return a build with an inline Dockerfile."""
    return Build(service, f"shop-{service}", {"dockerfile_inline": dockerfile, **options})


@pytest.mark.parametrize(
    ("dockerfile", "options", "expected"),
    [
        (STAGES, {}, "python:3.14"),
        (STAGES, {"args": {"PYTHON": 3.15}}, "python:3.15"),
        (STAGES, {"target": "tools"}, "golang:1"),
        ("FROM alpine\nRUN <<SQL psql\nFROM users\nSQL", {}, "alpine"),
        ("FROM golang:1\nFROM scratch", {}, ""),
        ("FROM shop-base", {}, "debian:13"),
        ("FROM a", {"additional_contexts": {"a": "service:base"}}, "debian:13"),
        ("FROM a", {"additional_contexts": {"a": "docker-image://nginx"}}, "nginx"),
        ("FROM a", {"additional_contexts": {"a": "/src"}}, ""),
    ],
)
def test_the_final_base_is_below_the_stages_and_the_other_builds(dockerfile, options, expected):
    """Only that image's layers are in the result."""
    build = make_build("web", dockerfile, **options)
    assert find_final_base(build, [build, make_build("base", "FROM debian:13")]) == expected


@pytest.fixture
def docker(monkeypatch):
    """Return a Docker with local `images`, whose pulls exit with `status`."""
    fake = SimpleNamespace(images={}, pulls=[], status=0, is_unknown=False, warnings=[])

    def pull(argv, timeout_s):
        fake.pulls.append(argv[3:])
        return ProgramResult(fake.status, b"", "refused")

    def inspect(names):
        return {name: fake.images[name] for name in names if name in fake.images}

    monkeypatch.setattr(base_images, "run_program", pull)
    monkeypatch.setattr(base_images, "inspect_local_images", inspect)
    monkeypatch.setattr(base_images, "is_unknown_to_registry", lambda _: fake.is_unknown)
    return fake


def list_pulling(docker, *builds):
    """Return the services whose builds get `--pull`."""
    output = SimpleNamespace(err=io.StringIO(), warn=docker.warnings.append)
    pulled = base_images.pull_base_images(builds, output)
    return [build.service for build in pulled if build.options.get("pull")]


def test_local_tags_are_pulled_once_and_images_that_were_built_here_never(docker):
    """A stranger may have published an image under the name of a local build."""
    docker.images = {"python:3.14": PULLED, "own:latest": BUILT, "shop-web:latest": PULLED}
    builds = (
        make_build("web", STAGES),
        make_build("worker", "FROM docker.io/library/python:3.14"),
        make_build("legacy", "FROM own"),
        make_build("top", "FROM shop-web"),
        Build("remote", "remote", {"context": "https://git.test/shop.git"}),
    )
    assert list_pulling(docker, *builds) == ["web", "remote"]
    assert docker.pulls == [("--platform", "linux/arm64", "python:3.14")]


def test_a_failed_pull_fails_unless_the_base_may_have_been_built_here(docker):
    """With containerd's store, only the registry can tell."""
    build, docker.status = make_build("web", "FROM own:1"), 1
    for image, docker.is_unknown in ((PULLED, True), (IN_CONTAINERD, False)):
        docker.images = {"own:1": image}
        with pytest.raises(FailedPrecondition, match="base image own:1: refused"):
            list_pulling(docker, build)
    docker.is_unknown = True
    assert list_pulling(docker, build) == []
    assert len(docker.warnings) == 1
