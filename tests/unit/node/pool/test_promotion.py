"""A node's part in a promotion and a demotion replaces only unused volumes of the same project."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume
from dray.errors import FailedPrecondition
from dray.model import VolumeSpec
from dray.node.runtime.core.volumes import LABEL_VOLUME_PROJECT
from dray.node.volumes.pool import engine_volumes, store
from dray.node.volumes.pool.changes import lock_volumes
from tests.support.builders import CLUSTER_ID
from tests.unit.node.pool.fake_pool import NAME, read, run, write

KEPT = f"{NAME}.old"


@pytest.fixture
def host_paths():
    """Return the node's paths, at which no process of the server has a file open."""
    return Mock(retire=AsyncMock(), may_be_written=Mock(return_value=False))


@pytest.fixture
def execute(node, host_paths, monkeypatch):
    """Return a function that has the node clone its replica, or demote its volume."""

    @contextlib.asynccontextmanager
    async def change(volumes):
        async with lock_volumes(node.pool, node.engine, [v.spec.name for v in volumes]) as kept:
            yield kept

    monkeypatch.setattr(store, "get_host_paths", lambda *_: host_paths)
    replicas = store.ReplicaStore(node.pool, node.engine, Mock(), Mock(), Mock(), Mock(), Mock())
    monkeypatch.setattr(replicas, "_change", change)
    monkeypatch.setattr(replicas, "_conversions", node.conversions)

    def execute(action, *, project="shop", lineage="2-replica", snapshot_id="replica"):
        volume = ReplicaVolume(project, VolumeSpec("db", NAME), lineage)
        command = ReplicaCommand(action, (volume,), snapshot_id, suffix="old")
        method = replicas._clone if action is ReplicaAction.CLONE else replicas._demote
        run(method(command, CLUSTER_ID))

    node.add_snapshot("replica", "new", is_received=True)
    return execute


@pytest.mark.parametrize("kind", ["none", "pooled", "plain"])
def test_a_promotion_keeps_whatever_data_the_node_had(node, execute, kind):
    """A plain volume first moves into the pool."""
    if kind != "none":
        node.add_volume("old", is_pooled=kind == "pooled")
    execute(ReplicaAction.CLONE)
    assert node.read_volumes() == {NAME: "new"} | ({} if kind == "none" else {KEPT: "old"})


def test_a_repeated_promotion_leaves_later_writes_alone(node, execute):
    """A new leader repeats it. Only another lineage is another promotion."""
    execute(ReplicaAction.CLONE)
    write(node.engine.locate(NAME), "later")
    execute(ReplicaAction.CLONE)
    assert node.read_volumes() == {NAME: "later"}
    execute(ReplicaAction.CLONE, lineage="3-replica")
    assert node.read_volumes() == {NAME: "new", KEPT: "later"}


def test_a_repeated_promotion_fails_if_a_user_has_removed_its_docker_volume(node, execute):
    """The service would start on an empty one."""
    execute(ReplicaAction.CLONE)
    run(node.volumes.remove(NAME))
    with pytest.raises(FailedPrecondition, match="its data is still in"):
        execute(ReplicaAction.CLONE)


@pytest.mark.parametrize("action", [ReplicaAction.CLONE, ReplicaAction.DEMOTE])
def test_a_volume_of_another_project_is_never_replaced(node, execute, action):
    """Two projects may ask for the same name."""
    node.add_volume("old")
    with pytest.raises(FailedPrecondition, match="does not belong to project bank"):
        execute(action, project="bank")
    assert node.read_volumes() == {NAME: "old"}
    assert dict(node.engine.volumes[NAME].labels)[LABEL_VOLUME_PROJECT] == "shop"


@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_mounted_volume_is_not_replaced(node, execute, is_pooled):
    """Its container would go on writing to data that nobody reads."""
    node.add_volume("old", is_pooled=is_pooled)
    mounted = str(node.engine.locate(NAME))
    engine_volumes.list_directory_users.side_effect = lambda _, directory, **__: (
        [SimpleNamespace(name="web")] if directory == mounted else []
    )
    with pytest.raises(FailedPrecondition, match="web uses volume"):
        execute(ReplicaAction.CLONE)
    assert node.read_volumes() == {NAME: "old"}


@pytest.mark.parametrize(
    ("text", "snapshot_id", "left"),
    [("new", "replica", {}), ("later", "replica", {KEPT: "later"}), ("new", "", {KEPT: "new"})],
    ids=["equal to the promoted snapshot", "written since", "nothing to compare with"],
)
def test_a_demoted_copy_goes_only_if_the_promoted_snapshot_has_it_all(
    node, execute, text, snapshot_id, left
):
    """Repeating the command changes nothing."""
    node.add_volume(text)
    for _ in range(2):
        execute(ReplicaAction.DEMOTE, snapshot_id=snapshot_id)
        assert node.read_volumes() == left


@pytest.mark.parametrize("action", [ReplicaAction.DEMOTE, ReplicaAction.CLONE])
def test_a_copy_that_a_process_can_still_write_to_is_kept(node, execute, host_paths, action):
    """It equals the snapshot only so far."""
    node.add_volume("new")
    host_paths.may_be_written.return_value = True
    execute(action)
    assert node.read_volumes()[KEPT] == "new"


@pytest.mark.parametrize(
    ("project", "has_plain_volume", "is_retired"),
    [("shop", False, True), ("bank", False, False), ("shop", True, False)],
)
def test_an_orphan_is_demoted_only_for_its_project(
    node, execute, project, has_plain_volume, is_retired
):
    """A user has removed its Docker volume, and may have made another of that name."""
    node.add_volume("old")
    run(node.volumes.remove(NAME))
    if has_plain_volume:
        node.add_volume("plain", is_pooled=False)
    execute(ReplicaAction.DEMOTE, project=project)
    assert node.list_subvolumes() == {KEPT if is_retired else NAME}
    assert read(node.pool.get_data_directory(KEPT if is_retired else NAME)) == "old"
