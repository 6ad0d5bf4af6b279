"""A project keeps Compose's container names once it has asked for them, and only then has them."""

from __future__ import annotations

from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from tests.contract.client.commands import run_command
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import a_slot, a_task, node_id

COMPOSE = """
name: shop
services:
  db: {image: db, container_name: the-db, volumes: ["data:/a", "nfs:/b", "./conf:/c"]}
volumes: {data: {}, nfs: {driver_opts: {type: nfs, o: addr=192.0.2.1, device: ":/b"}}}
"""


async def test_dray_compose_asks_for_the_names_and_a_later_up_keeps_them(tmp_path):
    """That replaces no task. Before it, `dray up` says once that the name is not a container's."""
    async with two_nodes(tmp_path) as (rig, client):
        await rig.write({"laptop/compose.yaml": COMPOSE})
        assert "no container is named the-db" in (await rig.up())[1]
        assert "the-db" not in (await rig.up())[1]
        await rig.made.assign({1: [a_task(1, a_slot(1, "db"))]})

        def read_parts():
            return build_assignment_push(rig.made.first.mirror.snapshot, node_id(1)).projects[0]

        assert not read_parts().has_compose_names
        before = (await client.get_service("shop", "db")).service.record
        file = str(tmp_path / "laptop/compose.yaml")
        await run_command(rig.made, "compose", "-f", file, "up", "-d", "--wait-timeout", "1ms")
        assert "the-db" not in (await rig.up("--notes"))[1]
        assert (await client.get_service("shop", "db")).service.record == before
        assert (read_parts().has_compose_names, read_parts().import_node_id) == (True, None)
        assert {volume.key: dict(volume.labels) for volume in read_parts().volumes} == {
            "data": {"com.docker.compose.project": "shop", "com.docker.compose.volume": "data"},
            "nfs": {},
            "./conf": {},
        }
