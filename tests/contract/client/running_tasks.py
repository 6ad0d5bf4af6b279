"""Puts running tasks into the in-process cluster."""

from __future__ import annotations

from dray.client import Client
from dray.model import Health
from dray.views import TaskTarget
from tests.contract.client.rig import Cluster, FakeRelays, project_of, running, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task

WEB = TaskTarget(project="shop", service="web")


async def two_running(made: Cluster, client: Client) -> FakeRelays:
    """Let web.1 run on n1 and web.2 on n2; return the leader's relays."""
    await with_nodes(made, 2)
    await client.apply_project(project_of(a_service("web", replicas=2)))
    await made.assign({1: [a_task(1, a_slot(1))], 2: [a_task(2, a_slot(2))]})
    made.report(running(a_task(1)), running(a_task(2)))
    made.lead()
    return made.first.relays


async def wait_for_revision(made, revision):
    """Wait until shop/web has a revision."""
    snapshot = made.first.mirror.snapshot
    while getattr(snapshot.services.get(a_key()), "revision", 0) < revision:
        snapshot = await made.first.mirror.wait_changed(snapshot.revision)


async def start_task(made):
    """Do what the leader and a node would, once shop/web is applied."""
    await wait_for_revision(made, 1)
    await made.assign({1: [a_task(1, a_slot(1))]})
    made.report(running(a_task(1), health=Health.HEALTHY))
    made.lead()
