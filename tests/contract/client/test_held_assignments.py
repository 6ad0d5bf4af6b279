"""A node and a new leader agree on the digest of an assignment, until a user changes something."""

from __future__ import annotations

import asyncio

from dray.cluster.node_messages import AssignmentPush
from dray.convert.codec import from_bytes, to_bytes
from dray.node.agent.core.assignment import AssignmentContext, validate_assignment
from dray.node.session.held_assignment import HeldAssignment
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.nodes.message_encoder import MessageEncoder
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import CLUSTER_ID, a_slot, a_task, node_id

COMPOSE = """
name: shop
services:
  web:
    image: web:1
    pull_policy: never
    environment: {Z: last, A: first}
    labels: {z: last, a: first}
    ports: ["8080:80"]
    secrets: [password]
    depends_on: [db]
  db: {image: "db:1", pull_policy: never, volumes: ["data:/data"]}
volumes:
  data: {labels: {z: last, a: first}}
secrets:
  password: {file: password.txt}
"""


async def test_an_assignment_counts_as_held_until_its_secret_changes(tmp_path, monkeypatch):
    """The stored assignment is the same before and after."""
    await asyncio.to_thread(monkeypatch.chdir, tmp_path)
    await asyncio.to_thread((tmp_path / "compose.yaml").write_text, COMPOSE)
    await asyncio.to_thread((tmp_path / "password.txt").write_text, "first")
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        assert (await run_command(made, "up", "-d"))[0] == 0
        await made.assign({1: [a_task(1, a_slot(1, "db")), a_task(2, a_slot(1, "web"))]})
        before = build_assignment_push(made.first.mirror.snapshot, node_id(1))
        await client.set_secret("shop", "password", b"second")
        after = build_assignment_push(made.first.mirror.snapshot, node_id(1))
    received = from_bytes(to_bytes(before), AssignmentPush)
    context = AssignmentContext(CLUSTER_ID, node_id(1))
    assigned = validate_assignment(context, received.assignment, received.projects)
    digest, encoder = HeldAssignment().compute_digest(assigned), MessageEncoder()
    assert after.assignment.version == before.assignment.version
    assert encoder.digest_assignment(before) == digest
    assert encoder.digest_assignment(after) != digest
