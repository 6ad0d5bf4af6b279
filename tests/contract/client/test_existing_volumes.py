"""A deployment does not replace local `docker compose` volumes with empty ones."""

from __future__ import annotations

import asyncio

import pytest

from dray.views import DataEntry, DataInventory
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_service, node_id

DATA = "volumes: ['data:/data']"


@pytest.fixture(autouse=True)
def _docker(tmp_path, monkeypatch):
    """This computer's Docker has one volume of the project."""
    monkeypatch.chdir(tmp_path)
    volumes = frozenset({"shop_data"})
    monkeypatch.setattr("dray.deploy.deployment.list_compose_volumes", lambda _: volumes)


async def up(made, directory, keys=DATA, volume="shop_data"):
    """Deploy a database; return the exit status and the messages."""
    text = f"name: shop\nservices: {{db: {{image: db, {keys}}}}}\n"
    text += f"volumes: {{data: {{name: {volume}}}}}"
    await asyncio.to_thread((directory / "compose.yaml").write_text, text)
    status, _, messages = await run_command(made, "up", "-d")
    return status, messages


async def test_a_first_deploy_that_could_leave_a_local_docker_volume_behind_is_refused(tmp_path):
    """The message names what there is, and what to write. A node that has the volume gets it."""
    async with cluster() as made:
        await with_nodes(made, 2)
        status, messages = await up(made, tmp_path)
        assert (status, made.first.mirror.snapshot.projects) == (1, {})
        assert all(part in messages for part in ("has shop_data", "db on another", "node.hostname"))
        made.first.relays.inventories[node_id(1)] = [DataInventory((DataEntry("shop_data"),))]
        assert (await up(made, tmp_path))[0] == 0


@pytest.mark.parametrize(
    ("nodes", "is_deployed", "keys", "volume"),
    [
        (1, False, DATA, "shop_data"),
        (2, True, DATA, "shop_data"),
        (
            2,
            False,
            f"{DATA}, deploy: {{placement: {{constraints: [node.hostname==n1]}}}}",
            "shop_data",
        ),
        (
            2,
            False,
            f"{DATA}, deploy: {{placement: {{constraints: [node.ip==10.0.0.1]}}}}",
            "shop_data",
        ),
        (2, False, DATA, "shop_new"),
        (2, False, "init: true", "shop_data"),
    ],
)
async def test_deployments_that_abandon_no_local_volume_are_accepted(
    tmp_path, nodes, is_deployed, keys, volume
):
    """One node, a project that the cluster has, a place that is named, and other volumes."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, nodes)
        if is_deployed:
            await client.apply_project(project_of(a_service("db")))
        status, messages = await up(made, tmp_path, keys, volume)
        assert status == 0, messages
