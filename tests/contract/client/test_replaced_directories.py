"""A service leaves the volume of a local directory only on purpose, and is told where it is."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import FailedPrecondition
from dray.model import BindOptions, Mount, MountKind
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import COMPOSE, NAME, two_nodes


async def deploy_with_data(rig, client):
    """Return the project once `./conf` is a volume on n1."""
    assert (await rig.up())[0] == 0
    await rig.start(client, 1)
    return (await client.get_project("shop")).spec


def with_bind(spec, source, target="/conf", *, is_created=True):
    """Return the project as a client sends it that knows no local directories."""
    [web] = spec.services
    mount = Mount(MountKind.BIND, source, target, bind=BindOptions(create_host_path=is_created))
    task = replace(web.task, container=replace(web.task.container, mounts=(mount,)))
    return replace(spec, services=(replace(web, task=task),), volumes=())


async def test_an_older_client_cannot_replace_the_volume_by_its_path(tmp_path):
    """Nor after the service was removed; other paths, and those that must exist, are meant."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"laptop/compose.yaml": COMPOSE.replace(":/conf", ":/app/conf")})
        spec = await deploy_with_data(rig, client)
        old = with_bind(spec, "/ci/build/conf", "/app/conf")
        for project in (old, with_bind(spec, "/ci/build", "/app")):
            with pytest.raises(FailedPrecondition, match=rf"too old to deploy \./conf.*{NAME}"):
                await client.apply_project(project)
        assert (await client.get_project("shop")).spec == spec
        for meant in (
            with_bind(spec, "/srv/etc", "/app/conf"),
            with_bind(spec, "/conf", "/app/conf", is_created=False),
        ):
            await client.apply_project(meant, Write(dry_run=True))
        await client.apply_project(old, Write(dry_run=True), resolves_directories=True)

        await client.apply_project(replace(old, services=()), remove_absent_services=True)
        with pytest.raises(FailedPrecondition, match="too old"):
            await client.apply_project(old)


async def test_a_host_path_can_be_chosen_and_the_advice_returns_to_the_volume(tmp_path):
    """An older client deploys what is mounted already."""
    async with two_nodes(tmp_path) as (rig, client):
        spec = await deploy_with_data(rig, client)
        path = str(tmp_path / "laptop/conf")
        await rig.write({"laptop/compose.yaml": COMPOSE.replace("./conf", "/srv/conf")})
        assert (await rig.up())[0] == 0
        await client.apply_project(with_bind(spec, "/srv/conf"))

        # What an older client could do before the rule existed.
        await client.apply_project(with_bind(spec, path, is_created=False))
        await client.apply_project(with_bind(spec, path))
        await rig.write({"laptop/compose.yaml": COMPOSE})
        status, messages = await rig.up()
        explained = " ".join((await run_command(rig.made, "explain", "shop/web"))[1].split())
        advice = f"data of ./conf is unused in volume {NAME} on n1"
        assert (status, advice in messages, advice in explained) == (0, True, True)

        await client.apply_project(replace(spec, services=()), remove_absent_services=True)
        assert "unused" not in (await rig.up())[1]
        assert (await client.get_project("shop")).spec.volumes == spec.volumes


async def test_a_renamed_directory_gets_advice_that_a_file_can_follow(tmp_path):
    """It has no key under `volumes:`."""
    async with two_nodes(tmp_path) as (rig, client):
        spec = await deploy_with_data(rig, client)
        await rig.write({"laptop/compose.yaml": COMPOSE.replace("./conf", "./new")})
        file = str(tmp_path / "laptop/compose.yaml")
        _, out, messages = await run_command(rig.made, "up", "-d", "-f", file)
        assert re.findall(r"volumes.*", out) == ["volumes[/conf].source: ./conf → ./new"]
        assert f"stays in {NAME}. To keep it, mount ./conf again" in messages
        await rig.write({"laptop/compose.yaml": COMPOSE})
        assert "starts empty" not in (await rig.up())[1]
        assert (await client.get_project("shop")).spec.volumes == spec.volumes
