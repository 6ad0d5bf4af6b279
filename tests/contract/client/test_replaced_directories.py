"""A service leaves the volume of a local directory only on purpose, and is told where it is."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import FailedPrecondition
from dray.model import BindOptions, ConstraintOp, Mount, MountKind, Placement, PlacementConstraint
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from dray.views import RunOptions
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import COMPOSE, NAME, two_nodes
from tests.support.builders import a_task, node_id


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


async def test_a_client_without_directories_cannot_replace_the_volume_by_its_path(tmp_path):
    """Nor after the service was removed; other paths, and those that must exist, are meant."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"laptop/compose.yaml": COMPOSE.replace(":/conf", ":/app/conf")})
        spec = await deploy_with_data(rig, client)
        old = with_bind(spec, "/ci/build/conf", "/app/conf")
        for project in (old, with_bind(spec, "/ci/build", "/app")):
            with pytest.raises(
                FailedPrecondition, match=rf"does not send the local directory \./conf.*{NAME}"
            ):
                await client.apply_project(project)
        assert (await client.get_project("shop")).spec == spec
        for meant in (
            with_bind(spec, "/srv/etc", "/app/conf"),
            with_bind(spec, "/conf", "/app/conf", is_created=False),
        ):
            await client.apply_project(meant, Write(dry_run=True))
        await client.apply_project(old, Write(dry_run=True), resolves_directories=True)

        await client.apply_project(replace(old, services=()), remove_absent_services=True)
        with pytest.raises(FailedPrecondition, match="does not send"):
            await client.apply_project(old)


async def test_a_host_path_can_be_chosen_and_the_advice_returns_to_the_volume(tmp_path):
    """A client without directories deploys what is mounted already."""
    async with two_nodes(tmp_path) as (rig, client):
        spec = await deploy_with_data(rig, client)
        path = str(tmp_path / "laptop/conf")
        await rig.write({"laptop/compose.yaml": COMPOSE.replace("./conf", "/srv/conf")})
        assert (await rig.up())[0] == 0
        await client.apply_project(with_bind(spec, "/srv/conf"))

        # What such a client could do before the rule existed.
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


async def run_spec(client, service, **changes):
    """Start a run as a client does that knows no local directories."""
    service = replace(service, **changes)
    return await client.run_service("shop", service.name, RunOptions(spec=service))


async def test_a_run_without_directories_gets_the_data_or_a_refusal(tmp_path):
    """Also a service that is not deployed, such as one with a profile; other paths are meant."""
    async with two_nodes(tmp_path) as (rig, client):
        spec = await deploy_with_data(rig, client)
        for name, source, target in (
            ("web", "/ci/build/conf", "/conf"),
            ("web", "/ci/shop/conf/tls", "/tls"),
            ("dump", "/ci/build/conf", "/source"),
        ):
            [service] = with_bind(spec, source, target).services
            with pytest.raises(
                FailedPrecondition, match=rf"does not send the local directory \./conf.*{NAME}"
            ):
                await run_spec(client, service, name=name)
        # The run's dependencies are deployed.
        dependency = replace(spec, services=(replace(service, name="dump"),))
        with pytest.raises(FailedPrecondition, match="dump would start without its data"):
            await client.apply_project(dependency, is_partial=True)
        assert len(rig.made.first.mirror.snapshot.services) == 1

        assert (await client.run_service("shop", "web")).number == 1
        for number, meant in enumerate(
            (
                spec,
                with_bind(spec, "/srv/other"),
                with_bind(spec, "/mnt/backup/conf", "/backup"),
                with_bind(spec, "/srv/conf", is_created=False),
            ),
            start=2,
        ):
            assert (await run_spec(client, meant.services[0])).number == number


async def test_an_unresolved_run_uses_a_directory_in_place_if_only_its_node_is_allowed(tmp_path):
    """There the path is the volume; any other node would create it empty."""
    async with two_nodes(tmp_path) as (rig, client):
        spec = await deploy_with_data(rig, client)
        pin = VolumePin("shop", NAME, node_id(1), 1, True, host_path="/srv/shop/conf")
        await rig.made.write(Put(volume_key("shop", NAME), encode(pin)))
        on_n1 = Placement((PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n1"),))
        [here], [elsewhere] = (with_bind(spec, p).services for p in (pin.host_path, "/ci/conf"))
        for refused in (here, replace(elsewhere, placement=on_n1)):
            with pytest.raises(FailedPrecondition, match="does not send"):
                await run_spec(client, refused)
        assert (await run_spec(client, here, placement=on_n1)).run == "web-run-1"


HOST_PATHS = """
name: shop
services:
  web: {image: web, volumes: ['/srv/conf:/conf']}
  cache: {image: web, volumes: ['/srv/cache/conf:/conf']}
  dump:
    image: web
    volumes: ['/srv/dump/conf:/conf']
    depends_on:
      web: {condition: service_started, required: false}
      cache: {condition: service_started, required: false}
"""


@pytest.mark.parametrize(
    ("words", "created"),
    [(("run", "-d", "dump"), "dump-run-1"), (("up", "-d", "--no-recreate"), "dump")],
    ids=["run", "no-recreate"],
)
async def test_this_client_may_mount_host_paths_of_the_same_name(
    tmp_path, monkeypatch, words, created
):
    """Each of its calls, also a preview, would be refused without `resolves_directories`."""

    async def detach(_, **_options):
        return 0

    # The command runs in a thread, and no node starts the run.
    monkeypatch.setattr("dray.cli.workflows.run.session._STOP_SIGNALS", ())
    monkeypatch.setattr("dray.cli.workflows.run.session._RunSession.detach", detach)
    async with two_nodes(tmp_path) as (rig, client):
        await deploy_with_data(rig, client)
        await rig.made.assign({1: [a_task(1)]})
        # A service that is not recreated needs its volume in the file.
        text = HOST_PATHS if words[0] == "run" else HOST_PATHS.replace("/srv/conf", "./conf")
        await rig.write({"laptop/compose.yaml": text})
        file = str(tmp_path / "laptop/compose.yaml")
        status, _, messages = await run_command(rig.made, words[0], "-f", file, *words[1:])
        assert status == 0, messages
        names = {key.service for key in rig.made.first.mirror.snapshot.services}
        assert names == {"web", "cache", created}
