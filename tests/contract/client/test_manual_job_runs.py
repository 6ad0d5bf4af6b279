"""Manual runs are created, validated, retried and listed."""

from __future__ import annotations

import pytest

from dray.client import Write
from dray.errors import InvalidRequest, NotFound, RevisionConflict
from dray.model import (
    AttemptReport,
    AttemptState,
    Healthcheck,
    HealthcheckKind,
    JobRun,
    ServiceExtensions,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    SlotKey,
)
from dray.names import RequestId
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import RunVerdict
from dray.scheduler.store.interface import Put
from dray.views import Job, LogQuery, RunOptions
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.support.builders import a_service, a_task, an_id, node_id

BACKUP = a_service(
    "backup",
    mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1),
    dray=ServiceExtensions(schedule="0 3 * * *", schedule_timezone="Europe/Berlin"),
)
WEB = a_service("web", replicas=3)


async def ended(made: Cluster, job: str, number: int, exit_code: int) -> None:
    """Let a run end, as the leader stores it."""
    key, run = ServiceKey("shop", job), JobRun(job, number)
    verdict = RunVerdict(
        key, run, 8.0, exit_code=exit_code, ended_unix_s=9.0, node_ids=(node_id(1),)
    )
    await made.write(Put(keys.run_key(key, number), encode(verdict)))


async def test_a_manual_run_is_a_job_with_the_given_command_and_no_health_check() -> None:
    """It has what the service has, but for its endpoints, its check and its replicas."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(BACKUP, WEB))
        options = RunOptions(("sh", "-c", "id"), environment=("A=1",), user="me", name="shell")
        once = Write(request_id=RequestId(an_id(1)))
        first = await client.run_service("shop", "web", options, once)
        again = await client.run_service("shop", "web", options, once)
        assert (first.run, first.number) == ("web-run-1", 1)
        assert (again.run, again.number, again.is_repeated) == ("web-run-1", 1, True)
        assert (await client.run_service("shop", "web")).run == "web-run-2"
        client.with_values = True
        found = (await client.get_service("shop", "web-run-1")).service
        assert found is not None
        spec = found.record.spec
        container = spec.task.container
        assert (container.command, container.user) == (("sh", "-c", "id"), "me")
        assert [(each.name, each.value) for each in container.environment] == [("A", "1")]
        assert container.healthcheck == Healthcheck(HealthcheckKind.DISABLED)
        assert (spec.mode.kind, spec.mode.replicas) == (ServiceModeKind.REPLICATED_JOB, 1)
        assert spec.task.container_name == "shell"


async def test_a_run_beside_another_of_its_job_has_a_warning() -> None:
    """So has its dry run. One-off commands of a service have none."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(BACKUP, WEB))
        for service in ("backup", "web", "web"):
            assert not (await client.run_service("shop", service)).header.warnings
        for write in (Write(dry_run=True), Write()):
            [warning] = (await client.run_service("shop", "backup", write=write)).header.warnings
            assert "shop/backup has not finished run 1;" in warning


async def test_a_run_of_an_unknown_service_of_a_run_or_with_bad_options_is_refused() -> None:
    """Nothing is made of it."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(BACKUP, WEB))
        await client.run_service("shop", "backup")
        for service, options, error, words in (
            ("api", RunOptions(), NotFound, "backup, web"),
            ("backup-run-1", RunOptions(), InvalidRequest, "is itself a run"),
            ("web", RunOptions(environment=("A",)), InvalidRequest, "not a variable"),
            ("web", RunOptions(("x" * 200_000,)), InvalidRequest, "bytes"),
            ("web", RunOptions(name="backup"), InvalidRequest, "is already the name of backup"),
            ("web", RunOptions(name="a.b"), InvalidRequest, "run"),
        ):
            with pytest.raises(error, match=words):
                await client.run_service("shop", service, options)
        with pytest.raises(RevisionConflict):
            await client.run_service("shop", "web", write=Write(if_revision=1))
        with pytest.raises(InvalidRequest, match="is a run of a job"):
            await client.restart_services("shop", ["backup-run-1"])
        with pytest.raises(NotFound, match="is not running"):
            await client.stop_run("shop", "web")


async def test_jobs_are_listed_with_their_runs() -> None:
    """Also services that were run by hand, and the output of runs that are over is found."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(BACKUP, WEB))
        await ended(made, "backup", 4, 2)
        assert (await client.run_service("shop", "backup")).number == 5
        await client.stop_run("shop", "backup-run-5")
        (backup,) = (await client.list_jobs()).jobs
        assert isinstance(backup, Job)
        assert backup.next_unix_s > made.clock.unix_s()
        assert [(run.number, run.exit_code, run.nodes) for run in backup.runs] == [
            (5, None, ()),
            (4, 2, ("n1",)),
        ]
        await client.run_service("shop", "web")
        assert [job.service for job in (await client.list_jobs("shop")).jobs] == ["backup", "web"]
        explained = (await client.explain_service("shop", "backup")).job
        assert explained is not None
        assert explained.runs == backup.runs
        made.first.relays.opened.clear()  # the explanation has asked for the failed run's output
        made.first.relays.scripts[node_id(1)] = []
        async for _ in client.stream_logs(LogQuery("shop", ("backup-run-4",))):
            pass
        (asked,) = made.first.relays.opened
        assert asked[0] == node_id(1)


async def test_a_run_whose_task_is_rejected_is_listed_as_stuck_in_the_jobs_problems() -> None:
    """`up` and `explain` print problems, so neither calls the job well while ticks are skipped."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(BACKUP))
        await client.run_service("shop", "backup")
        task = a_task(1, SlotKey("shop", "backup-run-1", 1))
        await made.assign({1: [task]})
        rejected = AttemptReport(
            task.task_id, 1, AttemptState.REJECTED, reason="no such image", next_attempt_unix_s=9e9
        )
        made.report(rejected)
        made.lead()
        service = (await client.get_service("shop", "backup")).service
        assert service.problems == (
            "run 1 is stuck: no such image; `dray stop shop/backup-run-1` stops it",
        )
