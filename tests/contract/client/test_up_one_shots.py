"""Every `up` runs exited services again, and none stops a migration halfway."""

import asyncio
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import AttemptState, ServiceRevision
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import JobVerdict
from dray.scheduler.store.interface import Put
from dray.views import ProjectFile
from tests.contract.client.commands import dray, run_command
from tests.contract.client.rig import cluster, running, with_nodes
from tests.lab.wait import until
from tests.support.builders import a_slot, a_task

FILE = """
name: shop
services:
  migrate: {image: app, command: '%s'}
  seed: {image: app}
  nightly: {image: app, x-dray: {schedule: {cron: "0 3 * * *"}}}
  web:
    image: app
    pre_start: [{command: [x]}]
    depends_on: {migrate: {condition: service_completed_successfully}}
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Return the Compose file of the working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text(FILE % "one")
    return tmp_path / "compose.yaml"


def list_revisions(made):
    """Return the revisions of the services that have changed since the first deployment."""
    records = made.first.mirror.snapshot.services.values()
    return {record.spec.name: record.revision for record in records if record.revision > 1}


async def finish_jobs(made):
    """Let `web` run, and all else end."""
    seed, web = a_task(1, a_slot(1, "seed")), a_task(2, a_slot(1, "web"))
    await made.assign({1: [seed, web]})
    made.report(replace(running(seed), state=AttemptState.COMPLETED, exit_code=0), running(web))
    for slot in (a_slot(1, "migrate"), a_slot(1, "web-pre-start-1")):
        await made.write(Put(keys.job_key(slot), encode(JobVerdict(slot, ServiceRevision(1), 0))))
    made.lead()


@pytest.mark.parametrize("door", ["up", "ApplyCompose on a follower"])
async def test_an_up_runs_exited_services_again_but_no_schedule_or_pre_start_step(file, door):
    """A dry run and `create` do not, and a job that has yet to run is not asked for twice."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        await run_command(made, "up", "-d")
        await finish_jobs(made)
        await run_command(made, "up", "--dry-run")
        await run_command(made, "up", "-d", "--no-start")
        assert list_revisions(made) == {}
        for _ in range(2):
            if door == "up":
                assert (await run_command(made, "up", "-d"))[0] == 0
            else:
                await client.apply_compose([ProjectFile(file.name, (FILE % "one").encode())])
            await made.write()
            revisions = list_revisions(made)
            assert (revisions.keys(), revisions["migrate"]) == ({"migrate", "seed"}, 2)
        assert made.first.mirror.snapshot.projects["shop"].release == 1


async def test_a_run_repeats_the_exited_dependencies_of_its_service(file):
    """As `docker compose run` does; it fails with them."""
    async with cluster() as made:
        await with_nodes(made, 1)
        await run_command(made, "up", "-d")
        await finish_jobs(made)
        command = asyncio.create_task(dray(made, "run", "-d", "web"))
        await until(lambda: list_revisions(made))
        slot = a_slot(1, "migrate")
        await made.write(Put(keys.job_key(slot), encode(JobVerdict(slot, ServiceRevision(2), 1))))
        made.lead()
        status, output = await command
        assert (status > 0, list_revisions(made)) == (True, {"migrate": 2}), output


async def test_an_up_that_changes_a_running_migration_waits_for_its_end(file, monkeypatch):
    """One that leaves it alone does not wait, and `ApplyCompose` is refused."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await run_command(made, "up", "-d")
        task = a_task(1, a_slot(1, "migrate"))
        await made.assign({1: [task]})
        made.report(running(task))
        made.lead()
        assert (await run_command(made, "up", "-d"))[0] == 0
        await asyncio.to_thread(file.write_text, FILE % "two")
        assert (await run_command(made, "up", "--dry-run"))[0] == 0
        status, _, err = await run_command(made, "up", "-d", "--timeout", "0.1s")
        assert (status, "dray down shop/migrate" in err) == (4, True)
        with pytest.raises(FailedPrecondition, match="still running"):
            await client.apply_compose([ProjectFile(file.name, (FILE % "two").encode())])
        assert list_revisions(made) == {}

        warnings = []
        monkeypatch.setattr("dray.cli.base.context.Context.warn", lambda _, x: warnings.append(x))
        command = asyncio.create_task(run_command(made, "up", "-d"))
        await until(lambda: any("waiting for migrate" in text for text in warnings))
        made.report(replace(running(task), state=AttemptState.COMPLETED, exit_code=0))
        made.lead()
        assert ((await command)[0], list_revisions(made)) == (0, {"migrate": 2})
