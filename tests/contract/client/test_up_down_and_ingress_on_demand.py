"""`dray up` stores image pins and copies of local files; `dray down` counts removed volumes."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.deploy.deployment import Deployment
from dray.model import NodeCondition, ProjectSpec, VolumeSpec
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Delete, Put
from dray.views import ImageInfo, StorageAnswer, StoredVolume
from tests.contract.client.commands import NEW_DIGEST, OLD_DIGEST, run, run_command, up
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import node_id


async def test_up_pins_a_tag_until_it_is_pulled_again(tmp_path):
    """The tag moves after the first `up`."""
    async with cluster() as made:
        await with_nodes(made, 1)
        for in_registry, flags, pinned in (
            (OLD_DIGEST, (), OLD_DIGEST),
            (NEW_DIGEST, (), OLD_DIGEST),
            (NEW_DIGEST, ("--pull", "always"), NEW_DIGEST),
        ):
            made.first.relays.scripts[node_id(1)] = [ImageInfo(digests=(in_registry,))]
            (service,) = (await up(made, tmp_path, "{image: 'web:latest'}", *flags)).services
            assert service.pinned_image.reference == f"web:latest@{pinned}"


ROUTED = "{image: web, x-ports: ['shop.test:80/https']}"


async def test_up_with_a_route_enables_ingress_and_removes_the_on_demand_node_label(tmp_path):
    """It takes the label and a host name, and removes the label."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)

        async def is_enabled_after(service, *flags):
            await up(made, tmp_path, service, *flags)
            return (await client.get_ingress()).is_enabled

        assert not await is_enabled_after(ROUTED)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        assert not await is_enabled_after("{image: web}")
        assert await is_enabled_after(ROUTED)
        (node,) = (await client.list_nodes()).nodes
        assert "ingress" not in dict(node.record.labels)


async def test_ingress_disable_turns_off_ingress_that_was_enabled_on_demand(tmp_path):
    """It runs `down`, whose flags it does not have."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        await up(made, tmp_path, ROUTED)
        assert (await client.get_ingress()).is_enabled
        assert await run(made, tmp_path, "ingress", "disable", "-d") == ExitCode.CONVERGED
        assert not (await client.get_ingress()).is_enabled


async def test_disabling_cancels_ingress_on_demand(tmp_path):
    """Also before any proxy has run."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        assert await run(made, tmp_path, "ingress", "disable") == ExitCode.CONVERGED
        await up(made, tmp_path, ROUTED)
        assert not (await client.get_ingress()).is_enabled


async def test_disabling_during_a_deployment_cancels_ingress_on_demand(tmp_path, monkeypatch):
    """Sending images can take minutes."""
    apply = Deployment.apply

    async def disable_and_apply(deployment, client, **options):
        await client.update_node("n1", labels_removed=["ingress"])
        return await apply(deployment, client, **options)

    monkeypatch.setattr(Deployment, "apply", disable_and_apply)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        await up(made, tmp_path, ROUTED)
        assert not (await client.get_ingress()).is_enabled


async def test_up_refused_for_a_port_conflict_does_not_enable_ingress(tmp_path):
    """Another project has its port."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        await up(made, tmp_path, "{image: web, ports: ['81:80']}")
        file = tmp_path / "other.yaml"
        web = "{image: web, ports: ['81:80'], x-ports: ['a.test:80/https']}"
        await asyncio.to_thread(file.write_text, f"name: other\nservices:\n  web: {web}\n")
        assert await run(made, tmp_path, "up", "-d", "-f", str(file)) == ExitCode.REFUSED
        assert not (await client.get_ingress()).is_enabled


async def test_ingress_on_demand_stays_off_if_a_service_publishes_port_80(tmp_path, capsys):
    """The project is deployed all the same."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.update_node("n1", labels={"ingress": "on-demand"})
        await up(made, tmp_path, "{image: web, ports: ['80:80'], x-ports: ['a.test:80/https']}")
        assert not (await client.get_ingress()).is_enabled
    assert "ingress was not enabled: port 80/tcp" in capsys.readouterr().err


@pytest.fixture
def directory(tmp_path):
    """Return a project directory with a world-readable `app.conf` beside it."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "app.conf").write_text("port 80")
    (tmp_path / "app.conf").chmod(0o644)
    return tmp_path / "shop"


async def test_up_turns_a_bind_mounted_file_outside_the_project_directory_into_a_config(directory):
    """As a bind mount it would become an empty directory on another node."""
    async with cluster() as made:
        await with_nodes(made, 2)
        service = "{image: web, volumes: ['../app.conf:/etc/app.conf:ro']}"
        project = await up(made, directory, service)
    container = project.services[0].task.container
    assert not container.mounts
    assert [config.target for config in container.configs] == ["/etc/app.conf"]


async def test_down_with_volumes_keeps_and_does_not_count_a_manually_created_volume():
    """The project declares two volumes, but a user had created one of them."""
    own, manual = StoredVolume("own", "local", "shop"), StoredVolume("manual", "local", "")
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        volumes = (VolumeSpec("manual", "manual"), VolumeSpec("own", "own"))
        await client.apply_project(ProjectSpec("shop", (), volumes=volumes))
        scripts, mirror = made.first.relays.scripts, made.first.mirror
        scripts[node_id(1)] = [StorageAnswer((), (manual, own))]
        snapshot = mirror.snapshot
        down = asyncio.create_task(run_command(made, "down", "-p", "shop", "--volumes"))
        while not (await client.get_project("shop")).project.is_removing:
            snapshot = await mirror.wait_changed(snapshot.revision)
        scripts[node_id(1)] = [StorageAnswer((), (manual,))]
        await made.write(Delete(keys.project_key("shop")))
        status, out, err = await down
    assert (status, out) == (ExitCode.CONVERGED, "project shop: removed, 0 tasks, 1 volume\n")
    assert "volume manual is kept on n1" in err


@pytest.mark.parametrize(
    ("copies", "generation", "may_have_copy"), [(1, 1, False), (2, 1, True), (1, 2, True)]
)
async def test_down_with_volumes_fails_if_a_down_node_may_keep_a_copy(
    copies, generation, may_have_copy
):
    """That is a replica or a stale copy. A volume that has never left its node has neither."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        volumes = (VolumeSpec("data", "data", copies=copies),)
        await client.apply_project(ProjectSpec("shop", (), volumes=volumes))
        pin = VolumePin("shop", "data", node_id(1), is_made=True, generation=generation)
        await made.write(Put(keys.volume_key("shop", "data"), encode(pin)))
        lost = replace(made.observed.nodes[node_id(2)], condition=NodeCondition.DOWN)
        made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(2): lost})
        made.lead()
        scripts, snapshot = made.first.relays.scripts, made.first.mirror.snapshot
        scripts[node_id(1)] = [StorageAnswer((), (StoredVolume("data", "local", "shop", "data"),))]
        down = asyncio.create_task(run_command(made, "down", "-p", "shop", "--volumes"))
        while not (await client.get_project("shop")).project.is_removing:
            snapshot = await made.first.mirror.wait_changed(snapshot.revision)
        scripts[node_id(1)] = [StorageAnswer()]
        await made.write(Delete(keys.project_key("shop")))
        status, _, err = await down
    assert status == (ExitCode.TIMED_OUT if may_have_copy else ExitCode.CONVERGED)
    assert ("node n2 does not respond" in err) == may_have_copy
    assert "waits for the nodes that have the volumes; n2 is skipped: it is down" in err


async def test_up_prints_that_the_config_of_a_new_mounted_file_is_added(directory):
    """JSON keeps its own word for that."""
    async with cluster() as made:
        await with_nodes(made, 1)
        await up(made, directory, "{image: web}")
        file = directory / "compose.yaml"
        text = "services: {web: {image: web, volumes: ['../app.conf:/etc/app.conf:ro']}}"
        await asyncio.to_thread(file.write_text, text)
        _, out, _ = await run_command(made, "up", "-d", "-p", "shop", "-f", str(file))
    assert re.search(r"configs\.app\.conf-\w+: added\n", out), out
