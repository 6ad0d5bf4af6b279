"""The cached upstream programs run, and have the versions that their names promise."""

import subprocess

import pytest

from tests.lab import releases, upstream
from tests.lab.fixtures import LabFactory


@pytest.mark.parametrize(
    ("name", "command", "version"),
    [
        ("docker-29", "dockerd --version", "version 29.6."),
        ("docker-29", "docker --version", "version 29."),
        ("docker-cli-28", "docker -H unix:///dev/null version", " 1.51"),  # 28.3's API version
        ("etcd-3.5", "etcdutl version", "version: 3.5."),
        ("etcd-3.6", "etcd --version", "Version: 3.6."),
        ("etcd-3.6", "etcdctl version", "version: 3.6."),
        ("etcd-3.6", "etcdutl version", "version: 3.6."),
        ("caddy-2.11", "caddy build-info", "caddy/v2\tv2.11."),
    ],
)
def test_a_program_reports_its_version(name: str, command: str, version: str) -> None:
    """The program starts on this machine."""
    program, *arguments = command.split()
    argv = [upstream.build(name) / program, *arguments]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)
    assert version in result.stdout
    assert result.returncode == int("-H" in arguments)  # 1: no engine is at that address


def test_a_docker29_host_runs_containers(lab_factory: LabFactory) -> None:
    """Its engine, image store, CLI and Compose are those of a new Docker 29 installation."""
    host = lab_factory(1, releases=(releases.DOCKER_29,)).host(1)
    assert host.docker.version()["Version"].startswith("29.6.")
    assert host.docker.info()["Driver"] == "overlayfs"
    assert "version 29." in host.exec(["docker", "--version"]).stdout
    assert "Compose" in host.exec(["docker", "compose", "version"]).stdout
    run = ["docker", "run", "--rm", "--init", "dray-test/busybox:1", "echo", "hello"]
    assert host.exec(run).stdout == "hello\n"
