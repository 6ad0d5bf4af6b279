"""A task that mounts Docker's socket finds the whole cluster behind it, as far as it may."""

from __future__ import annotations

import os
import shutil
import signal
from typing import Any, Final

import pytest

from tests.e2e.hosts import machines
from tests.lab import Host
from tests.lab.fixtures import LabFactory
from tests.lab.wait import wait_for

COMPOSE: Final = """
name: shop
x-tool: &tool
  image: dray-test/busybox:1
  command: [sleep, 1d]
  stop_grace_period: 0s
  deploy: {{placement: {{constraints: [node.hostname == {node}]}}}}
services:
  web: {{image: dray-test/web:1, deploy: {{mode: global}}}}
  all:
    !!merge <<: *tool
    volumes: ["{docker}:/bin/docker:ro", "/var/run/docker.sock:/var/run/docker.sock"]
  ask:
    !!merge <<: *tool
    volumes: ["{docker}:/bin/docker:ro", "/run/docker.sock:/var/run/docker.sock:ro"]
  engine:
    !!merge <<: *tool
    volumes: ["{docker}:/bin/docker:ro", "/var/run:/var/run"]
    x-dray: {{docker_socket: engine}}
"""
# What Portainer's agent asks when it starts; Dozzle asks the first.
FINDS_ITSELF: Final = """
docker inspect -f '{{index .Config.Labels "com.docker.swarm.service.name"}}' $(hostname)
network=$(docker inspect -f '{{range .NetworkSettings.Networks}}{{.NetworkID}}{{end}}' $(hostname))
docker network inspect -f '{{.Scope}}' $network
docker node inspect -f '{{.ManagerStatus.Leader}}' $(docker info -f '{{.Swarm.NodeID}}')
"""
SERVICES: Final = ("docker", "service", "ls", "--format", "{{.Name}} {{.Replicas}}")


@pytest.mark.timeout(600)
def test_a_task_with_the_docker_socket_sees_the_cluster(lab_factory: LabFactory) -> None:
    """On a machine where nobody is logged in, also after the API's process was killed."""
    program = shutil.which("docker")
    assert program is not None
    lab = lab_factory(2)
    program = shutil.copy(program, lab.directory)  # hosts of other releases see this directory
    first, second = lab.hosts
    with machines(lab, HOME="/run") as made:
        made.form(managers=1)
        first.exec(
            ["tee", "/run/compose.yaml"],
            stdin_text=COMPOSE.format(docker=program, node=second.name),
        )
        made.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "60s")

        running = ["shop_all 1/1", "shop_ask 1/1", "shop_engine 1/1", "shop_web 2/2"]
        for service in ("all", "ask"):
            assert said(second, service, *SERVICES).splitlines() == running
            by_name = said(second, service, "docker", "ps", "-f", "name=shop_web").splitlines()
            assert ["shop-web-" in line for line in by_name] == [False, True]
        members = ("-f", "{{range .Containers}}{{println .Name .IPv4Address}}{{end}}")
        listed = said(second, "ask", "docker", "network", "inspect", *members, "shop_default")
        assert (listed.count("shop-web-"), listed.count(" 10.")) == (1, 4), listed
        assert "inactive" in said(second, "engine", "docker", "info", "--format", "{{.Swarm}}")
        assert said(second, "all", "sh", "-c", FINDS_ITSELF).split() == [
            "shop_all",
            "swarm",
            "false",
        ]

        assert "RepoTags" in said(second, "ask", "docker", "inspect", "dray-test/web:1")
        for read in ("cp $(hostname):/etc/hosts -", "export $(hostname)", "save dray-test/web:1"):
            script = f"docker {read} >/dev/null"
            assert "read-only" in said(second, "ask", "sh", "-c", script, fails=True)

        scale = ("docker", "service", "scale", "-d", "shop_ask=0")
        assert "this socket is read-only" in said(second, "ask", *scale, fails=True)
        (served,) = pids_of(second, "docker-api")
        os.kill(served, signal.SIGKILL)
        said(second, "all", *scale)
        wait_for(
            lambda: "shop_ask 0/0" in said(second, "all", *SERVICES),
            "the service is scaled by whoever applied it",
        )
        assert made.json(first, "history", "-p", "shop", "ask")[0]["by"] == "admin"

        sockets = ("docker", "-H", "unix:///run/dray/docker.sock")
        assert "shop_web 2/2" in first.exec([*sockets, *SERVICES[1:]]).stdout
        refused = second.exec([*sockets, *SERVICES[1:]], check=False)
        assert "dray login" in refused.stderr

        made.dray(second, "leave", "--yes", "--force")
        assert not second.outside_path("/run/dray/docker.sock").exists()


def said(host: Host, service: str, *command: str, fails: bool = False) -> str:
    """Return what a command prints in the container of a service."""
    label = f"dray.service={service}"
    (container,) = host.containers(label)
    done: Any = container.exec_run(list(command))
    text: str = done.output.decode()
    assert bool(done.exit_code) is fails, text
    return text


def pids_of(host: Host, word: str) -> list[int]:
    """Return the processes of a host that have a word in their command line, as we see them."""
    found = []
    for process in host.lab.cgroups.processes(host.name, "user"):
        with open(f"/proc/{process}/cmdline", "rb") as file:
            if word.encode() in file.read().split(b"\0"):
                found.append(process)
    return found
