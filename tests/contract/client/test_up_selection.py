"""`dray up` replaces and removes only the services that its flags select."""

import asyncio

import pytest

from tests.contract.client.commands import converge_at_once, run, up
from tests.contract.client.rig import cluster, with_nodes

FILE = """
name: shop
configs: {own: {content: '%(own)s'}, shared: {content: '%(shared)s'}}
services:
  db: {image: db, configs: [own, shared], environment: {V: '%(variable)s'}}
  web: {image: web, configs: [shared], depends_on: [db]}
  debug: {image: debug, profiles: [debug], pre_start: [{command: [x]}]}
  %(more)s
"""


async def deploy(made, directory, *flags, status=0, **values):
    """Run `up`, and return the revisions by service."""
    file = directory / "compose.yaml"
    text = FILE % {"own": 1, "shared": 1, "variable": 1, "more": "", **values}
    await asyncio.to_thread(file.write_text, text)
    assert await run(made, directory, "up", "-d", "-f", str(file), *flags) == status
    async with made.client() as client:
        services = (await client.list_services("shop")).services
    return {service.record.spec.name: service.record.revision for service in services}


async def test_force_recreate_always_recreate_deps_and_no_recreate_select_what_is_replaced(
    tmp_path,
):
    """`--no-recreate` refuses a change that would replace containers all the same."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, tmp_path)
        assert await deploy(made, tmp_path, "--force-recreate", "web") == {"db": 1, "web": 2}
        assert (await client.get_service("shop", "web")).service.record.is_restart
        both = {"db": 2, "web": 2}
        assert await deploy(made, tmp_path, "--always-recreate-deps", "web") == both
        assert await deploy(made, tmp_path) == both
        assert await deploy(made, tmp_path, "--no-recreate", variable=2) == both
        assert await deploy(made, tmp_path, "--no-recreate", own=2, status=1) == both


async def test_a_skipped_services_config_change_is_deferred_or_warned_about(tmp_path, capsys):
    """It is deployed with that service; a shared one gets a warning."""
    async with cluster() as made:
        await with_nodes(made, 1)
        await deploy(made, tmp_path)
        assert await deploy(made, tmp_path, "--no-deps", "web", own=2) == {"db": 1, "web": 1}
        assert await deploy(made, tmp_path, own=2) == {"db": 2, "web": 1}
        await deploy(made, tmp_path, "--no-deps", "web", own=2, shared=2)
    assert "old configs.shared; run `dray up db`" in capsys.readouterr().err


async def test_remove_orphans_keeps_the_services_of_inactive_profiles(tmp_path):
    """Nor are their `pre_start` steps, or services that are not named."""
    async with cluster() as made:
        await with_nodes(made, 1)
        for names in ((), ("db",)):
            before = await deploy(made, tmp_path, "--profile", "debug", more="old: {image: old}")
            after = await deploy(made, tmp_path, "--remove-orphans", *names)
            assert before.keys() - after.keys() == {"old"}


async def test_the_up_that_drops_restart_policies_says_so_once_and_replaces_nothing(
    tmp_path, capsys
):
    """Earlier releases stored these policies for a file that had none."""
    waits = "depends_on: {seed: {condition: service_completed_successfully}}"
    more = f"seed: {{image: seed, %s}}\n  app: {{image: app, {waits}, %s}}"
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(made, tmp_path, more=more % ("restart: on-failure", "restart: always"))
        before = (await client.list_services("shop")).services
        await deploy(made, tmp_path, more=more % ("", ""))
        await deploy(made, tmp_path, more=more % ("", ""))
        after = (await client.list_services("shop")).services
    for old, new in zip(before, after, strict=True):
        assert new.record.spec.keeps_tasks_of(old.record.spec)
    printed = capsys.readouterr().err
    assert printed.count("no longer restarted when they exit: app;") == 1
    assert printed.count("no longer retried when they fail: seed;") == 1


@pytest.mark.parametrize("spelling", [(), ("compose",)])
async def test_scale_applies_the_file_only_to_services_that_do_not_run(
    tmp_path, monkeypatch, spelling
):
    """With PROJECT/SERVICE, or with other files than the project's, they start as deployed."""
    await asyncio.to_thread(monkeypatch.chdir, tmp_path)

    async def scale(*words, variable):
        text = FILE % {"own": 1, "shared": 1, "variable": variable, "more": ""}
        for name in ("compose.yaml", "other.yaml"):
            await asyncio.to_thread((tmp_path / name).write_text, text)
        assert await run(made, tmp_path, *spelling, "scale", *words) == 0
        db, web = (await client.get_project("shop")).spec.services
        return db.task.container.environment[0].value, db.mode.replicas, web.mode.replicas

    monkeypatch.setattr("dray.cli.workflows.wait.converged.wait_for_result", converge_at_once)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        client.with_values = True
        assert await scale("web=2", variable=1) == ("1", 1, 2)
        assert await scale("db=2", "web=3", variable=2) == ("1", 2, 3)
        assert await scale("--dry-run", "web=4", variable=2) == ("1", 2, 3)
        for words in (["shop/web=4"], ["-f", "other.yaml", "web=4"]):
            await client.scale_services("shop", {"db": 0}, is_stop=True)
            assert await scale(*words, variable=2) == ("1", 2, 4)
        await client.scale_services("shop", {"db": 0}, is_stop=True)
        assert await scale("web=5", variable=2) == ("2", 1, 5)


async def test_an_empty_command_runs_that_of_the_image(tmp_path):
    """Beside an entrypoint it stays as written, so that no container is replaced for it."""
    async with cluster() as made:
        for keys, command in (("", None), (", entrypoint: [a]", ())):
            spec = await up(made, tmp_path, f"{{image: web, command: []{keys}}}")
            assert spec.services[0].task.container.command == command
