"""What nodes need to give a project Compose's names and labels."""

from __future__ import annotations

from dray.model import ProjectSource, ProjectSpec
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from tests.contract.client.directory_nodes import two_nodes
from tests.support.builders import a_service, a_slot, a_task, node_id

COMPOSE = """
name: shop
services:
  db: {image: db, container_name: the-db, volumes: ["data:/a", "nfs:/b", "./conf:/c"]}
volumes: {data: {}, nfs: {driver_opts: {type: nfs, o: addr=192.0.2.1, device: ":/b"}}}
"""


async def test_up_labels_plain_volumes_and_keeps_the_flag_for_older_nodes(tmp_path):
    """Without it, a node of 904913595 would not name an imported project's next containers."""
    async with two_nodes(tmp_path) as (rig, client):
        imported = ProjectSpec("shop", services=(a_service("web"),))
        await client.apply_project(imported, source=ProjectSource(has_compose_names=True))
        await rig.write({"laptop/compose.yaml": COMPOSE})
        await rig.up()
        await rig.made.assign({1: [a_task(1, a_slot(1, "db"))]})
        [parts] = build_assignment_push(rig.made.first.mirror.snapshot, node_id(1)).projects
        assert parts.has_compose_names
        assert {volume.key: dict(volume.labels) for volume in parts.volumes} == {
            "data": {"com.docker.compose.project": "shop", "com.docker.compose.volume": "data"},
            "nfs": {},
            "./conf": {},
        }
