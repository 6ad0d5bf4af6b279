"""Every key below `build:` is passed to Docker, and images are built when needed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

import pytest

from dray.cli.base.context import Context
from dray.compose import Build, Loaded
from dray.compose.schema.support import KEY_SUPPORT_TABLE
from dray.compose.schema.value_types import SupportStatus
from dray.deploy.images.build_command import make_build_command
from dray.deploy.images.build_graph import order_builds_by_dependency
from dray.deploy.images.docker_client import inspect_local_images
from dray.deploy.images.local_builds import LocalBuilds
from dray.deploy.options import DeployOptions
from dray.errors import FailedPrecondition
from dray.model import ProjectSpec
from tests.support.builders import a_service

_PREFIX: Final = "services.*.build."
_SECRETS: Final = {"s": {"environment": "S"}, "f": {"file": "/run/f"}}

# key: (what the file says of it, what Docker is told for it)
TOLD: Final[dict[str, tuple[Any, list[str]]]] = {
    "additional_contexts": (
        {"x": "/y", "s": "service:db"},
        ["--build-context", "x=/y", "--build-context", "s=docker-image://shop-db"],
    ),
    "args": ({"A": "b", "C": None}, ["--build-arg", "A=b", "--build-arg", "C"]),
    "cache_from": (["a"], ["--cache-from", "a"]),
    "cache_to": (["type=inline"], ["--cache-to", "type=inline"]),
    "context": ("/elsewhere", ["/elsewhere"]),
    "dockerfile": ("D", ["--file", "/src/D"]),
    "dockerfile_inline": ("FROM scratch", ["--file", "-"]),
    "entitlements": (["network.host"], ["--allow", "network.host"]),
    "extra_hosts": (["a=1.2.3.4"], ["--add-host", "a:1.2.3.4"]),
    "isolation": ("process", ["--isolation", "process"]),
    "labels": ({"a": "b"}, ["--label", "a=b"]),
    "network": ("host", ["--network", "host"]),
    "no_cache": (True, ["--no-cache"]),
    "no_cache_filter": (["a"], ["--no-cache-filter", "a"]),
    "platforms": (["linux/amd64", "linux/arm64"], ["--platform", "linux/amd64,linux/arm64"]),
    "privileged": (True, ["--allow", "security.insecure"]),
    "provenance": ("mode=max", ["--provenance", "mode=max"]),
    "pull": (True, ["--pull"]),
    "sbom": ("true", ["--sbom", "true"]),
    "secrets": (
        [{"source": "s"}, {"source": "f", "target": "t"}],
        ["--secret", "id=s,env=S", "--secret", "id=t,src=/run/f"],
    ),
    "shm_size": ("1024", ["--shm-size", "1024"]),
    "ssh": (["default"], ["--ssh", "default"]),
    "tags": (["other"], ["--tag", "other"]),
    "target": ("t", ["--target", "t"]),
    "ulimits": (
        {"nofile": {"soft": 1, "hard": 2}, "nproc": 5},
        ["--ulimit", "nofile=1:2", "--ulimit", "nproc=5"],
    ),
}
# Keys inside those above, which their rows try as well.
_INSIDE: Final = {"secrets[].source", "secrets[].target", "ulimits.*.soft", "ulimits.*.hard"}


def _command(**options: Any) -> tuple[str, ...]:
    build = Build("web", "shop-web", {"context": "/src", **options})
    return make_build_command(build, _SECRETS, {"web": "shop-web", "db": "shop-db"}).command


def test_the_flag_cases_in_this_file_cover_every_supported_build_key() -> None:
    """The table above has every key that the client carries out."""
    keys = {
        row.path.removeprefix(_PREFIX)
        for row in KEY_SUPPORT_TABLE
        if row.status is SupportStatus.SUPPORTED and row.path.startswith(_PREFIX)
    }
    assert keys == set(TOLD) | _INSIDE


@pytest.mark.parametrize("key", TOLD)
def test_a_build_key_becomes_its_docker_flag(key: str) -> None:
    """Its flag, and nothing else, is added to the command; the context comes last."""
    value, told = TOLD[key]
    command = list(_command(**{key: value}))
    text = "\n".join(command)
    assert "\n".join(told) in text
    extra = 0 if key == "context" else len(told)
    prefix = 4 if command[1] == "buildx" else 2
    assert len(command) == prefix + 2 + extra + 1, command
    assert command[-1] == ("/elsewhere" if key == "context" else "/src")


def test_sbom_uses_docker_buildx_build_and_a_plain_build_uses_docker_build() -> None:
    """Everything else works with the plain command, which every Docker has."""
    assert _command()[:2] == ("docker", "build")
    assert _command(sbom="true")[:4] == ("docker", "buildx", "build", "--load")


def test_the_dockerfile_path_of_a_remote_context_is_unchanged() -> None:
    """Docker looks for it in what it fetches."""
    command = _command(context="https://example.org/src.git", dockerfile="a/D")
    assert command[-3:] == ("--file", "a/D", "https://example.org/src.git")


def test_an_inline_dockerfile_is_read_from_standard_input() -> None:
    """No file of it is written."""
    build = Build("web", "shop-web", {"context": "/src", "dockerfile_inline": "FROM scratch"})
    command = make_build_command(build, {}, {}, platform="linux/arm64")
    assert command.stdin == "FROM scratch"
    assert "linux/arm64" in command.command


@pytest.fixture
def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The docker command, to be written."""
    command = tmp_path / "docker"
    command.touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    return command


def test_a_deployment_that_builds_nothing_works_without_a_docker_daemon(docker: Path) -> None:
    """The project has the image, or the nodes pull it."""
    docker.write_text("#!/bin/sh\necho 'Cannot connect to the Docker daemon' >&2; exit 1\n")
    project = ProjectSpec("shop", (a_service("web", image="shop/web:1"),))
    config = {"services": {"web": {"image": "shop/web:1"}}}
    loaded = Loaded(project, config, (Build("web", "shop/web:1", {}),))
    builds = LocalBuilds(loaded.builds, DeployOptions(), {}, Context.__new__(Context))
    (build,) = builds.describe(loaded)
    assert (build.reference, build.may_pull) == ("", True)


def test_inspecting_local_images_times_out_when_docker_hangs(
    docker: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends the command with a sentence, as any other failure of Docker."""
    docker.write_text("#!/bin/sh\nexec sleep 60\n")
    monkeypatch.setattr("dray.deploy.images.docker_client.ENGINE_TIMEOUT_S", 0.1)
    with pytest.raises(FailedPrecondition, match=r"local images: .* not respond within 0\.1 s"):
        inspect_local_images(["shop-web"])


def test_inspecting_local_images_reports_dockers_connection_error(docker: Path) -> None:
    """Only that command knows the context, and what is wrong with it."""
    docker.write_text("#!/bin/sh\necho 'context \"prod\" not found' >&2; exit 1\n")
    with pytest.raises(FailedPrecondition, match='Docker Engine: context "prod" not found'):
        inspect_local_images(["shop-web"])


def test_base_images_are_built_first() -> None:
    """Also when only the others are asked for; a circle ends."""
    base = {"additional_contexts": {"base": "service:zbase"}}
    circle = {"additional_contexts": {"web": "service:web"}}
    builds = [Build("other", "o", {}), Build("web", "w", base), Build("zbase", "z", circle)]
    assert [each.service for each in order_builds_by_dependency(builds, {"web"})] == [
        "zbase",
        "web",
    ]
    assert len(order_builds_by_dependency(builds, {"web", "other", "zbase"})) == 3
