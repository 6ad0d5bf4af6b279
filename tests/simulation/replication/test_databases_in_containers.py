"""No move or conversion of a volume stops a container that holds a database."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.cluster.node_messages import LayerDatabase, TaskLayer
from dray.errors import DrayError
from tests.simulation.replication import node_storage_commands
from tests.simulation.replication.operation_scenarios import AppliedWorld
from tests.simulation.replication.world import run_story

DATABASES = (LayerDatabase("/app/app.db", "SQLite", is_file=True),)


@pytest.fixture(params=[{"databases": DATABASES}, {"problem": "disk error"}], ids=min)
def finding(request, monkeypatch):
    """What nodes find when they inspect a container; they have reported nothing before."""
    fields, serve_storage = dict(request.param), node_storage_commands.serve

    def serve(node, relay, archive):
        query = relay.inspect_layer
        return (
            [TaskLayer(query.task_id, **fields)] if query else serve_storage(node, relay, archive)
        )

    monkeypatch.setattr(node_storage_commands, "serve", serve)
    return fields


def list_tasks(world):
    """Return the tasks of all nodes."""
    return [task for item in world.read_snapshot().assignments.values() for task in item.tasks]


@pytest.mark.usefixtures("finding")
@pytest.mark.parametrize("copies", [1, 2])
def test_a_conversion_waits_until_the_user_discards_the_container(copies):
    """The volume's problem names the commands. These nodes keep no stopped container."""

    async def story(world):
        world.copies, world.loss_max_s = copies, 0.0
        await world.start()
        tasks, world.copies = list_tasks(world), 3 - copies
        world.deploy()
        await asyncio.sleep(30.0)
        assert list_tasks(world) == tasks
        assert "dray stop shop/db" in world.checker.pins["shop_data"].replication.problem
        await world.scale(0)
        await asyncio.sleep(30.0)
        assert world.checker.pins["shop_data"].replication.is_pooled == (copies == 1)

    assert run_story(0, story, AppliedWorld).checker.violations == []


def test_a_move_and_a_drain_wait_until_the_container_has_no_database(finding):
    """The drain then goes on by itself."""

    async def story(world):
        await world.start()
        tasks, home, api = list_tasks(world), world.checker.home, world.leaders[-1].api
        with pytest.raises(DrayError, match="container of shop/db"):
            await api.promote(api.new_write())
        world.set_drained(home, is_drained=True)
        await asyncio.sleep(30.0)
        assert list_tasks(world) == tasks
        finding.clear()
        await asyncio.sleep(30.0)
        assert world.checker.home is not home

    assert run_story(0, story, AppliedWorld).checker.violations == []


@pytest.mark.parametrize("copies", [1, 2])
def test_the_dry_run_of_a_move_names_a_reported_database(copies):
    """Otherwise the user is told to stop the service of a plain volume, without a warning."""

    async def story(world):
        world.copies, world.loss_max_s = copies, 0.0
        await world.start()
        [task], home, api = list_tasks(world), world.checker.home.node_id, world.leaders[-1].api
        nodes, write = world.leaders[-1].observed.nodes, api.new_write()
        layers = {task.task_id: TaskLayer(task.task_id, DATABASES)}
        nodes[home], write.dry_run = replace(nodes[home], layers=layers), True
        with pytest.raises(DrayError, match="would delete the database at /app"):
            await (api.transfer if copies == 1 else api.promote)(write, node=world.other.name)

    assert run_story(0, story, AppliedWorld).checker.violations == []
