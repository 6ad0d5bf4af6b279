"""The same files get the same release, warnings and outcome through every door."""

import asyncio
import json
import re
import socket
from dataclasses import replace

import pytest

from dray.client import Write
from dray.deploy.client import ComposeClient
from dray.errors import DrayError
from dray.model import Mount, MountKind
from dray.scheduler.state.core.lookup import project_spec
from dray.scheduler.store.core.releases import get_release_number
from dray.views import (
    ChangedFiles,
    ComposeContainer,
    ComposeReport,
    ComposeSetup,
    ImageInfo,
    SyncState,
)
from tests.contract.client.commands import OLD_DIGEST, run_command
from tests.contract.client.rig import with_nodes
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.contract.sync.rig import sync_rig
from tests.support.builders import node_id
from tests.support.fakes.recording_engine import EngineDouble
from tests.support.servers.git import GitRemote
from tests.unit.dray.compose.loading import load_project

pytestmark = [pytest.mark.usefixtures("loader_in_thread"), pytest.mark.slow]
DATA = "/var/lib/postgresql/data"
DB = {"image": "postgres", "ports": ["5432:5432"], "volumes": [f"data:{DATA}"]}
WEB = {
    "image": "web",
    "environment": ["TOKEN=$UNSET_TOKEN"],
    "volumes": ["./proxy.conf:/etc/proxy.conf:ro"],
    "x-dray": {"ingress": ["shop.test:80/https"]},
}
# One phrase of each warning, in the order in which they come.
DB_WARNINGS = ("database's port 5432", "shop/data holds a database and has no backup")
WARNINGS = (
    "UNSET_TOKEN",
    "no service uses it",
    "ranges of ./proxy.conf",
    DB_WARNINGS[0],
    "no node serves",
    DB_WARNINGS[1],
)


def build_files(**web):
    """Return the project's files; without replicas, its services converge at once."""
    services = {name: keys | {"scale": 0} for name, keys in (("db", DB), ("web", WEB | web))}
    project = {"name": "shop", "services": services, "volumes": {"data": {}}}
    project["secrets"] = {"key": {"file": "absent.key"}}
    return {"compose.yaml": json.dumps(project, indent=1), "proxy.conf": "allow 172.16.0.0/12;"}


def use_command(*words):
    """Return the door of a command."""

    async def run(rig, _files, directory):
        file = str(directory / "compose.yaml")
        status, _, messages = await run_command(rig.made, *words, "-f", file, "--wait")
        lines = [line.removeprefix("dray: ") for line in messages.splitlines()]
        if status:
            raise DrayError(" ".join(lines))
        labelled = (line for line in lines if line.startswith(("warning: ", "ignored: ")))
        return [line.removeprefix("warning: ") for line in labelled]

    return run


async def use_client_up(rig, _files, directory):
    """The library also reports the notes that need no action."""
    async with ComposeClient([rig.made.schedulers[1].address], limits=rig.made.limits) as client:
        warnings = (await client.up(directory / "compose.yaml")).warnings
    return [warning for warning in warnings if not warning.startswith("note: ")]


async def use_apply_compose(rig, files, _directory):
    """The Go and TypeScript clients make this call too."""
    return (await rig.client.apply_compose(files)).header.warnings


async def use_git(rig, files, _directory):
    """The sync stores the warnings."""
    sync = await rig.add(files)
    if sync.state is not SyncState.SYNCED:
        raise DrayError(" ".join(sync.problems))
    return sync.warnings


DOORS = {
    "dray up": use_command("up"),
    "dray compose up": use_command("compose", "up"),
    "client.up": use_client_up,
    "apply_compose": use_apply_compose,
    "git sync": use_git,
}


async def deploy(door, files, directory):
    """Return the release and its project, and the warnings or the refusal, in a new cluster."""

    def write_files():
        directory.mkdir()
        for name, text in files.items():
            (directory / name).write_text(text)
            (directory / name).chmod(0o644)
        return GitRemote(directory.with_name(f"{directory.name}-remote"))

    async with sync_rig(await asyncio.to_thread(write_files), has_users=False) as rig:
        await with_nodes(rig.made, 2)
        rig.made.first.relays.scripts[node_id(1)] = [
            ImageInfo(i, digests=(OLD_DIGEST,)) for i in (0, 1)
        ]
        try:
            texts = await DOORS[door](rig, files, directory)
        except DrayError as error:
            texts = [f"refused: {error}"]
        await rig.made.write()
        number = get_release_number(rig.snapshot, "shop")
        project = normalize(project_spec(rig.snapshot, "shop")) if number else None
    return number, project, [text.replace(f"{directory}/", "") for text in texts]


def normalize(project):
    """Drop the times of the lookups, and the owners that only a checkout's files have."""

    def convert(spec):
        configs = tuple(replace(one, uid="0", gid="0") for one in spec.task.container.configs)
        task = replace(spec.task, container=replace(spec.task.container, configs=configs))
        return replace(spec, task=task, image_pin=replace(spec.image_pin, resolved_unix_s=0))

    return replace(project, services=tuple(map(convert, project.services)))


async def test_every_door_for_files_makes_the_same_release_with_the_same_warnings(tmp_path):
    """The warnings come from the files, a mounted file, the project and the cluster."""
    results = {
        door: await deploy(door, build_files(), tmp_path / str(number))
        for number, door in enumerate(DOORS)
    }
    number, project, warnings = results["dray up"]
    assert len(warnings) == len(WARNINGS), warnings
    assert all(phrase in text for phrase, text in zip(WARNINGS, warnings, strict=True))
    assert (number, project.services[0].image_pin.digest) == (1, OLD_DIGEST)
    for door, result in results.items():
        assert result == results["dray up"], door


@pytest.mark.parametrize("door", DOORS)
async def test_every_door_for_files_refuses_a_secret_without_a_value(door, tmp_path):
    """The refusal names the line, and nothing is stored."""
    number, _, (refusal,) = await deploy(door, build_files(secrets=["key"]), tmp_path / "checkout")
    assert number == 0
    assert re.search(r"^refused: .*compose.yaml:\d+:\d+: secrets.key.file: ", refusal), refusal
    assert "dray secrets set shop/key" in refusal


async def use_apply_project(rig, _directory):
    """The Swarm import makes this call too."""
    spec = await asyncio.to_thread(load_project, json.dumps(DATABASE))
    return (await rig.client.apply_project(spec)).header.warnings


async def use_import(rig, _directory):
    """The plan has the warnings."""
    mounts = (Mount(MountKind.VOLUME, "shop_data", DATA),)
    setup = ComposeSetup("postgres", OLD_DIGEST, mounts=mounts, changed_files=ChangedFiles())
    container = ComposeContainer("db", "shop-db-1", "db", 1, True, True, setup=setup)
    rig.made.first.relays.scripts[node_id(2)] = [ComposeReport(containers=(container,))]
    spec = await asyncio.to_thread(load_project, json.dumps(DATABASE))
    plan = await rig.client.start_takeover(spec, "n2", Write(dry_run=True))
    await rig.client.start_takeover(spec, "n2", accepts_differences=True)
    return plan.header.warnings


async def use_docker_api(rig, directory):
    """Send what `docker stack deploy` does."""
    labels = {"com.docker.stack.namespace": "shop"}
    volume = {"Type": "volume", "Source": "shop_data", "Target": DATA}
    container = {"Image": "postgres", "Mounts": [volume | {"VolumeOptions": {"Labels": labels}}]}
    service = {
        "Name": "shop_db",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": container},
        "EndpointSpec": {"Ports": [{"TargetPort": 5432, "PublishedPort": 5432}]},
    }
    engine, hosts = EngineDouble(directory / "engine.sock"), [rig.made.first.address]
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(directory / "docker.sock"))
        listener.listen()
        async with serving(listener, engine, hosts) as path:
            status, body = await call_api(path, "POST", "/services/create", service)
    assert status == 201, body
    return body["Warnings"]


DATABASE = {"services": {"db": DB}, "volumes": {"data": {}}}


@pytest.mark.parametrize("door", [use_apply_project, use_import, use_docker_api])
async def test_a_door_without_files_makes_a_release_with_the_warnings_about_the_project(
    door, remote, tmp_path
):
    """They can express the database, but no variable or local file."""
    async with sync_rig(remote, has_users=False) as rig:
        await with_nodes(rig.made, 2)
        warnings = await door(rig, tmp_path)
        await rig.made.write()
        assert get_release_number(rig.snapshot, "shop") == 1
        assert [sum(phrase in text for text in warnings) for phrase in DB_WARNINGS] == [1, 1], (
            warnings
        )
