"""The `docker` command waits for jobs, and shows finished and crashed tasks with their logs."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

from dray.model import (
    AttemptReport,
    AttemptState,
    Health,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
)
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.interface import Put
from dray.views import LogLine, LogLines, LogStream
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service, a_slot, a_task, node_id, task_id
from tests.support.fakes.recording_engine import EngineDouble

UPDATE = ("service", "update", "--no-resolve-image", "shop_web")


async def finish_job(made: Cluster, mode: ServiceMode, *exit_codes: int) -> None:
    """Deploy a job whose slots have ended on the nodes with their numbers."""
    await with_nodes(made, 2)
    async with made.client() as client:
        await client.apply_project(project_of(a_service(mode=mode)))
    for number, exit_code in enumerate(exit_codes, start=1):
        verdict = JobVerdict(
            a_slot(number), ServiceRevision(1), exit_code, "", node_id(number), 5.0, 6.0
        )
        verdict = replace(verdict, task_id=task_id(number), attempt=1)
        await made.write(Put(keys.job_key(verdict.slot), encode(verdict)))
    made.lead()


def build_lines(*sources: tuple[int, int]) -> list[LogLines]:
    """Return a line of slot 1 for each task number and attempt."""
    lines = (
        LogLine(task_id(task), a_slot(1), attempt, 10, LogStream.STDOUT, b"run %d" % attempt)
        for task, attempt in sources
    )
    return [LogLines(tuple(lines))]


async def test_service_update_of_a_finished_job_says_job_complete_and_logs_use_slot_0(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The command counts a job's slots from 0, and inspects the task of every log line."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await finish_job(made, ServiceMode(ServiceModeKind.REPLICATED_JOB, 2), 0, 0)
        code, out, err = await run_docker(path, tmp_path, *UPDATE)
        assert (code, "job complete" in out) == (0, True), err
        forgotten = 7  # the task of an earlier run, whose output its node has kept
        made.first.relays.scripts = {
            node_id(1): build_lines((forgotten, 2), (1, 1)),
            node_id(2): [],
        }
        code, out, err = await run_docker(
            path, tmp_path, "service", "logs", "--no-trunc", "shop_web"
        )
        assert code == 0, err
        assert [line.split()[0] for line in out.splitlines()] == [
            f"shop_web.0.{task_id(forgotten)}@",
            f"shop_web.0.{task_id(1)}@n1",
        ]


async def test_a_finished_global_job_lists_as_completed_with_its_task_id_and_node(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """A finished task keeps its id and node, and is no longer desired."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await finish_job(made, ServiceMode(ServiceModeKind.GLOBAL_JOB), 0)
        listed, tasks = await asyncio.gather(
            run_docker(path, tmp_path, "service", "ls", "--format", "{{.Replicas}}"),
            run_docker(
                path, tmp_path, "stack", "ps", "shop", "--no-trunc", "--format={{.ID}} {{.Node}}"
            ),
        )
        assert (listed[1], tasks[1]) == ("0/0 (1/1 completed)\n", f"{task_id(1)} n1\n")


async def test_service_create_of_a_failed_job_exits_1_with_the_reason(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """It would otherwise wait forever."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        words = ("--no-resolve-image", "--name=once", "--mode=replicated-job", "job:1")
        slot = replace(a_slot(1, "once"), project="no-stack")
        verdict = JobVerdict(slot, ServiceRevision(1), 3, "no such table", node_id(1))
        await made.write(Put(keys.job_key(slot), encode(verdict)))
        code, _, err = await run_docker(path, tmp_path, "service", "create", *words)
        assert (code, "the job has failed: no such table" in err) == (1, True), err


async def test_each_crashed_container_is_listed_as_a_task_with_its_exit_code_and_logs(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """It has its own id, exit code and logs; the task that waits for its restart is ready."""
    first = AttemptReport(task_id(1), 1, AttemptState.FAILED, container_id="c", exit_code=3)
    first = replace(first, started_unix_s=10.0, since_unix_s=11.0, next_attempt_unix_s=12.0)
    second = replace(first, attempt=2, exit_code=4, started_unix_s=12.0, since_unix_s=13.0)
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        async with made.client() as client:
            await client.apply_project(project_of(a_service()))
        await made.assign({1: [a_task(1)]})
        made.report(second)
        made.lead(earlier_attempts={task_id(1): (first,)})
        made.first.relays.scripts[node_id(1)] = build_lines((1, 1), (1, 2))
        columns = "--format={{.ID}}|{{.DesiredState}}|{{.Error}}"
        _, out, _ = await run_docker(
            path, tmp_path, "service", "ps", "--no-trunc", columns, "shop_web"
        )
        ids, desired, errors = zip(*(line.split("|") for line in out.splitlines()), strict=True)
        assert desired == ("Ready", "Shutdown", "Shutdown")
        assert errors[1:] == ('"task: non-zero exit (4)"', '"task: non-zero exit (3)"')
        assert ids[0] == task_id(1)
        assert (await run_docker(path, tmp_path, "service", "logs", "--raw", ids[2]))[
            1
        ] == "run 1\n"
        _, out, _ = await run_docker(path, tmp_path, "service", "logs", "--no-trunc", "shop_web")
        assert [line.split()[0] for line in out.splitlines()] == [
            f"shop_web.1.{api_id}@n1" for api_id in (ids[2], ids[1])
        ]


async def test_a_task_that_was_stopped_while_unhealthy_has_failed(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """A rollback stops it before its node reports the failure."""
    stopped = AttemptReport(task_id(1), 1, AttemptState.STOPPED, Health.UNHEALTHY, "c")
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        async with made.client() as client:
            await client.apply_project(project_of(a_service()))
        await made.assign({1: [a_task(1)]})
        made.report(stopped)
        made.lead()
        columns = "--format={{.CurrentState}}|{{.Error}}"
        _, out, _ = await run_docker(
            path, tmp_path, "service", "ps", "--no-trunc", columns, "shop_web"
        )
        assert (out.split()[0], out.partition("|")[2]) == ("Failed", '"unhealthy container"\n')
