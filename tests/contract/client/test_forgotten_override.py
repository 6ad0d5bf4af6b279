"""A command that lacks the override file of a deployment leaves that file's settings alone."""

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.views import StoredVolume
from tests.contract.client.commands import converge_at_once, run
from tests.contract.client.rig import cluster, with_nodes

BASE = """
services:
  db: {image: db, volumes: ["dev:/data"]}
  web: {image: web, depends_on: [db]}
volumes: {dev: {}}
"""
OVERRIDE = "{services: {db: {volumes: ['prod:/data']}}, volumes: {prod: {}}}"


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Enter a project whose commands do not wait for tasks."""
    path = tmp_path / "shop"
    path.mkdir()
    (path / "compose.yaml").write_text(BASE)
    (path / "prod.yaml").write_text(OVERRIDE)
    monkeypatch.chdir(path)

    async def skip_wait(*_, **__):
        return ExitCode.CONVERGED

    monkeypatch.setattr("dray.cli.workflows.wait.converged.wait_for_result", converge_at_once)
    monkeypatch.setattr("dray.cli.workflows.run.session.execute_run", skip_wait)
    return path


async def deploy_and_stop(made, directory):
    """Deploy both files, and stop all services."""
    await with_nodes(made, 1)
    assert await run(made, directory, "up", "-d", "-f", "compose.yaml", "-f", "prod.yaml") == 0
    assert await run(made, directory, "stop", "-d") == 0


@pytest.mark.parametrize(
    ("words", "status", "replicas"),
    [(("up", "-d"), 1, 0), (("scale", "-d", "web=2"), 0, 1), (("run", "-d", "web"), 0, 1)],
)
async def test_a_stopped_database_starts_only_as_deployed(directory, words, status, replicas):
    """`up` is refused, and the others start it with the volume of the override."""
    async with cluster() as made, made.client() as client:
        await deploy_and_stop(made, directory)
        assert await run(made, directory, *words) == status
        db = (await client.get_service("shop", "db")).service.record.spec
        assert (db.task.container.mounts[0].source, db.mode.replicas) == ("prod", replicas)


@pytest.mark.parametrize(
    ("flags", "removed"), [((), []), (("-f", "compose.yaml", "-f", "prod.yaml"), ["prod"])]
)
async def test_down_removes_only_volumes_of_the_given_files(directory, monkeypatch, flags, removed):
    """The service goes in both cases."""
    found = []

    async def find_volumes(_client, _project, is_wanted):
        volumes = (StoredVolume(f"shop_{key}", "local", "shop", key) for key in ("dev", "prod"))
        found.extend(volume.key for volume in volumes if is_wanted(volume))
        return []

    monkeypatch.setattr("dray.cli.workflows.storage.service_data.find_volumes", find_volumes)
    async with cluster() as made:
        await deploy_and_stop(made, directory)
        assert await run(made, directory, "down", *flags, "-d", "-v", "db") == 0
    assert found == removed


async def test_a_deployment_of_other_services_does_not_forget_the_override(directory):
    """The override says nothing about `web`, so that needs no question."""
    async with cluster() as made:
        await deploy_and_stop(made, directory)
        assert await run(made, directory, "up", "-d", "--no-deps", "web") == 0
        assert await run(made, directory, "up", "-d") == 1
