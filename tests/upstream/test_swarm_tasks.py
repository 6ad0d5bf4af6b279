"""The `docker` command shows jobs and crashed tasks alike on Swarm and on dray."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Iterator
from typing import Final

import pytest

from tests.e2e.hosts import machines
from tests.lab import Lab, upstream
from tests.lab.fixtures import LabFactory
from tests.lab.swarm import ENGINE
from tests.lab.wait import wait_for

STACK: Final = """
version: "3.9"
services:
  batch:
    image: dray-test/busybox:1
    command: [echo, batch done]
    deploy: {{mode: replicated-job, replicas: 2}}
  setup:
    image: dray-test/busybox:1
    command: [echo, setup done]
    deploy: {{mode: global-job, placement: {{constraints: [node.hostname == {node}]}}}}
"""
CRASH: Final = "dray-test/busybox:1 sh -c 'cat /proc/sys/kernel/random/uuid; sleep 1; exit 3'"
CREATE: Final = "service create --no-resolve-image --restart-delay 1s"

Docker = Callable[[str], list[str]]


@contextlib.contextmanager
def form_cluster(lab: Lab, orchestrator: str) -> Iterator[Docker]:
    """Form a cluster of two nodes; yield a function that returns a command's lines of output."""
    first, second = lab.hosts
    program = [upstream.build("docker-cli-28") / "docker"]
    with contextlib.ExitStack() as stack:
        if orchestrator == "dray":
            stack.enter_context(machines(lab, HOME="/run")).form(managers=1)
            program += ["-H", "unix:///run/dray/docker.sock"]
        else:
            first.docker.swarm.init(advertise_addr=first.address)
            token = first.docker.swarm.attrs["JoinTokens"]["Worker"]
            second.docker.swarm.join([first.address], token, advertise_addr=second.address)
        yield lambda command: first.exec([*program, *shlex.split(command)]).stdout.splitlines()


def check_jobs(docker: Docker, node: str) -> None:
    """Deploying waits for the jobs, which keep their counts, tasks and logs."""
    docker("stack deploy --detach=false --resolve-image never -c /run/stack.yaml jobs")
    wait_for(lambda: not docker("ps -q"), "the jobs' containers have exited")
    assert docker("service ls --format '{{.Name}} {{.Replicas}}'") == [
        "jobs_batch 0/2 (2/2 completed)",
        "jobs_setup 0/0 (1/1 completed)",
    ]
    columns = "'{{.ID}} {{.Node}} {{.DesiredState}} {{.CurrentState}}'"
    (row,) = docker(f"service ps jobs_setup --format {columns}")
    task_id, *state = row.split()
    assert state[:3] == [node, "Complete", "Complete"]
    (line,) = docker("service logs jobs_setup")
    assert line.split() == [f"jobs_setup.0.{task_id}@{node}", "|", "setup", "done"]
    assert docker(f"service logs --raw {task_id}") == ["setup done"]
    slots = sorted(line.split(".")[1] for line in docker("service logs jobs_batch"))
    assert slots == ["0", "1"]

    docker("service update --force jobs_setup")
    last = docker("service logs jobs_setup")[-1]  # dray also has the first run's output
    assert last.endswith("| setup done")
    assert task_id not in last


def check_crashes(docker: Docker) -> None:
    """Each container that failed is a task with its own exit code and logs."""
    docker(f"{CREATE} -d --name crash --restart-max-attempts 4 {CRASH}")
    columns = "'{{.DesiredState}} {{.Error}}'"
    failed = ['Shutdown "task: non-zero exit (3)'] * 5

    def list_tasks() -> list[str]:
        rows = docker(f"service ps --no-trunc crash --format {columns}")
        return [row[: len(failed[0])] for row in rows]

    wait_for(lambda: list_tasks() == failed, "five tasks have failed", deadline_s=90, poll_s=1)
    ids = docker("service ps -q crash")
    assert (
        docker(f"inspect -f '{{{{.Status.ContainerStatus.ExitCode}}}}' {' '.join(ids)}")
        == ["3"] * 5
    )
    lines = docker("service logs --no-trunc crash")
    line_by_id = {line.split(".")[2].split("@")[0]: line.split()[-1] for line in lines}
    assert len(lines) == len(line_by_id)
    assert line_by_id.keys() <= set(ids)
    for task_id in ids[:2]:  # dray keeps the last two containers
        assert docker(f"service logs --raw {task_id}") == [line_by_id[task_id]]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("orchestrator", ["swarm", "dray"])
def test_docker_shows_jobs_and_crashed_tasks_as_on_swarm(
    lab_factory: LabFactory, orchestrator: str
) -> None:
    """Swarm passes the same checks, so they do not just restate dray's behaviour."""
    lab = lab_factory(2, engine=ENGINE)
    first, second = lab.hosts
    first.exec(["tee", "/run/stack.yaml"], stdin_text=STACK.format(node=second.name))
    with form_cluster(lab, orchestrator) as docker:
        check_jobs(docker, second.name)
        check_crashes(docker)
