"""A damaged container or state file concerns only itself."""

from __future__ import annotations

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaCommand
from dray.errors import FailedPrecondition
from tests.simulation.engine_faults.endpoint import Fault
from tests.simulation.engine_faults.node import run_on_node
from tests.support.clusters.node_agent import CLUSTER

AGENT_FILES = ("abandoned-containers.json", "assignment.json", "tasks.json")


async def start_projects(node):
    """Run shop and blog; return the id of blog's container."""
    await node.assign(shop=1, blog=2)
    await node.wait_for(lambda: len(node.engine.list_running("-web-")) == 2, 30)
    await node.clock.sleep(1.0)
    return node.engine.list_running("blog")[0][0]


def list_abandoned(node):
    """Return the projects of the containers that the node reports as abandoned."""
    return [item.project for item in node.rig.agent.damaged.reported if item.is_abandoned]


@pytest.mark.parametrize("loss", ["", "truncated", "unreadable"])
@pytest.mark.parametrize("action", ["GET container/json", "POST container/start"])
def test_a_damaged_container_stays_is_named_and_gets_a_successor(
    action, loss, tmp_path, monkeypatch
):
    """It outlasts its task, the daemon and the loss of the list, until a user removes it."""

    async def scenario(node):
        engine = node.engine
        async with node.rig.daemon():
            old_id = await start_projects(node)
            engine.fault = Fault(action, "500", engine.containers[old_id]["Name"][1:])
            await node.clock.sleep(100.0)
            assert list(dict(engine.list_running("blog"))) == [old_id]
            engine.end(old_id)
            await node.wait_for(lambda: engine.list_running("blog") and list_abandoned(node), 30)
        engine.fault = None
        if loss:
            damage(node.rig.folder / "abandoned-containers.json", loss)
        async with node.rig.daemon():
            await node.assign(shop=1)
            await node.wait_for(lambda: node.rig.report(2) is None, 30)
            await node.clock.sleep(60.0)
            assert list_abandoned(node) == ["blog"]
            del engine.containers[old_id]
            await node.wait_for(lambda: not node.rig.agent.damaged.reported, 10)

    run_on_node(scenario, tmp_path, monkeypatch)


@pytest.mark.parametrize("status", ["removing", "dead"])
def test_a_removed_container_that_docker_still_lists_is_ignored(status, tmp_path, monkeypatch):
    """Not even `docker rm` removes the entry, so its volumes would stay in use."""

    async def scenario(node):
        engine = node.engine
        async with node.rig.daemon():
            old = engine.containers[await start_projects(node)]
            await node.assign(shop=1)
            await node.wait_for(lambda: node.rig.report(2) is None, 30)
        stale = old | {"Name": "", "State": old["State"] | {"Status": status}}
        engine.stale_entries.append(stale)
        async with node.rig.daemon():
            storage = await node.runtime.list_storage(with_sizes=False)
            assert [item.users for item in storage.volumes if item.name == "blog_2"] == [()]
            assert await node.runtime.list_container_ids(CLUSTER) == {
                key for key, _ in engine.list_running("shop")
            }

    run_on_node(scenario, tmp_path, monkeypatch)


def damage(path, how):
    """Cut a file in half, or make reading it fail."""
    content = path.read_bytes() if path.exists() else b"{}"
    path.unlink(missing_ok=True)
    if how == "truncated":
        path.write_bytes(content[: len(content) // 2])
    else:
        path.symlink_to(path.name)


@pytest.mark.parametrize("how", ["truncated", "unreadable"])
@pytest.mark.parametrize("name", AGENT_FILES)
def test_a_damaged_state_file_stops_no_container(name, how, tmp_path, monkeypatch):
    """The next daemon adopts the containers, and starts new ones."""

    async def scenario(node):
        async with node.rig.daemon():
            await start_projects(node)
        assert {path.name for path in node.rig.folder.glob("*.json")} <= set(AGENT_FILES)
        running = node.engine.list_running("")
        damage(node.rig.folder / name, how)
        async with node.rig.daemon():
            await node.clock.sleep(60.0)
            await node.assign(shop=1, blog=2, wiki=3)
            await node.wait_for(lambda: node.engine.list_running("wiki"), 30)
        assert node.engine.list_running("")[:2] == running

    run_on_node(scenario, tmp_path, monkeypatch)


def test_a_snapshot_with_a_truncated_record_does_not_stop_replication(tmp_path, monkeypatch):
    """It no longer counts, and its files stay."""

    async def scenario(node):
        async with node.rig.daemon():
            await node.create_replicated_volume()
            await node.take_snapshot()
            (record,) = node.pool.root.glob("snapshots/*/*/record.json")
            damage(record, "truncated")
            await node.take_snapshot()
            assert record.with_name("subvolume").exists()

    run_on_node(scenario, tmp_path, monkeypatch)


@pytest.mark.parametrize("record", ["btrfs/owners/blog_db", "pool/changes/blog_db"])
def test_a_truncated_record_of_a_volume_fails_only_that_volume(record, tmp_path, monkeypatch):
    """The error names the file, and the pool's other volumes are still listed."""

    async def scenario(node):
        async with node.rig.daemon():
            await node.create_replicated_volume()
            (node.pool.root / "volumes/shop_db").mkdir()
            (tmp_path / record).parent.mkdir(parents=True, exist_ok=True)
            damage(tmp_path / record, "truncated")
            with pytest.raises(FailedPrecondition, match=f"{record} is damaged"):
                await node.take_snapshot()
            report = await node.execute(ReplicaCommand(ReplicaAction.INSPECT))
            assert "shop_db" in [volume.name for volume in report.volumes]

    run_on_node(scenario, tmp_path, monkeypatch)
