"""A node tells a user's removal of a volume from its loss, by real directories."""

from __future__ import annotations

import contextlib
import shutil
from asyncio import to_thread
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dray.cluster.node_messages import NodeVolume
from dray.daemon.log import Logger
from dray.errors import DeadlineExceeded, Unavailable
from dray.model import ProjectParts, VolumeSpec
from dray.node.runtime.core.volumes import VolumePlan, build_volume_request
from dray.node.runtime.interface import Volume
from dray.node.system.signals import ChangeSignal
from dray.node.volumes.keeping import VolumeKeeping
from dray.node.volumes.user_removals import UserRemovals
from tests.support.clusters.node_agent import CLUSTER

SPEC = VolumeSpec("data", "shop_data")
REQUEST = build_volume_request(SPEC, "shop", CLUSTER)
DATA = NodeVolume("shop", "data", "shop_data")


class Engine:
    """An engine whose volumes are directories, as Docker's are."""

    def __init__(self, data_root: Path) -> None:
        self.data_root, self.is_listed = data_root, False
        self.install()
        self.create(is_labelled=True)

    @property
    def directory(self) -> Path:
        """That of the volume."""
        return self.data_root / "volumes/shop_data"

    def install(self) -> None:
        """Start with an empty data root."""
        (self.data_root / "volumes").mkdir(parents=True)
        (self.data_root / "volumes/metadata.db").touch()

    def create(self, *, is_labelled: bool) -> None:
        """Create the volume, as dray or as a user."""
        self.directory.mkdir()
        self.is_listed = is_labelled

    def remove(self, path: Path | None = None) -> None:
        """Remove the volume, or a directory above it."""
        # Moved away, since a test is faster than the clock of the file system.
        (path or self.directory).rename(self.data_root.with_name("trash"))
        self.is_listed = False

    async def info(self):
        """Return the data root."""
        return SimpleNamespace(data_root=str(self.data_root))

    async def list_volumes(self, _label):
        """Return the cluster's volumes."""
        return (Volume(SPEC.name, labels=REQUEST.labels),) if self.is_listed else ()


@pytest.fixture
def engine(tmp_path) -> Engine:
    """Return an engine with the volume."""
    return Engine(tmp_path / "docker")


async def watch(engine: Engine) -> UserRemovals:
    """Return the removals of a node that has released the volume."""
    removals = UserRemovals(engine, engine.data_root.parent)
    await removals.update(CLUSTER, [SPEC.name])
    return removals


async def find(removals: UserRemovals) -> tuple:
    """Return the removed and the replaced volumes."""
    await removals.update(CLUSTER, ())
    return removals.removed, removals.replaced


async def test_a_removal_is_found_also_by_a_later_daemon(engine, tmp_path) -> None:
    """And so is the volume that a user creates in its place, until dray has one again."""
    removals = await watch(engine)
    assert not await removals.has_changed()
    await to_thread(engine.remove)
    assert await removals.has_changed()
    removals = UserRemovals(engine, tmp_path)
    assert await find(removals) == ((DATA,), ())
    await to_thread(engine.create, is_labelled=False)
    assert await find(removals) == ((), (DATA,))
    engine.is_listed = True
    assert await find(removals) == ((), ())


def lose(engine: Engine, tmp_path: Path, loss: str) -> None:
    """Let the engine lack the volume."""
    engine.is_listed = False
    match loss:
        case "wiped":
            engine.remove(engine.data_root)
            engine.install()
        case "unmounted":
            engine.remove(engine.data_root / "volumes")
        case "other root":
            shutil.copytree(engine.data_root, tmp_path / "new", ignore=lambda *_: [SPEC.name])
            engine.data_root = tmp_path / "new"
        case "broken link":
            engine.remove()
            engine.directory.symlink_to(tmp_path / "disk")


@pytest.mark.parametrize("loss", ["wiped", "unmounted", "other root", "broken link", "unlisted"])
async def test_a_loss_is_no_removal(engine, tmp_path, loss) -> None:
    """The volume was released in each case."""
    removals = await watch(engine)
    await to_thread(lose, engine, tmp_path, loss)
    assert await find(removals) == ((), ())


async def test_a_volume_that_is_held_again_can_only_be_lost(engine) -> None:
    """A prune that takes the volume of a deployed service is an accident."""
    removals = await watch(engine)
    await removals.update(CLUSTER, ())
    await to_thread(engine.remove)
    assert await find(removals) == ((), ())


async def test_drays_own_removal_does_not_count(engine) -> None:
    """A conversion removes a released volume, and may be interrupted before it has a new one."""
    removals = await watch(engine)
    with contextlib.suppress(DeadlineExceeded):
        async with removals.removing(SPEC.name):
            raise DeadlineExceeded("no response")
    await removals.update(CLUSTER, [SPEC.name])  # the engine has not come to it yet
    await to_thread(engine.remove)
    assert await find(removals) == ((), ())


@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_removal_counts_after_one_of_dray_has_failed(engine, tmp_path, is_answered) -> None:
    """Otherwise the next task would get the old files from the pool or a replica."""
    keeping = VolumeKeeping(engine, tmp_path, ChangeSignal(), Mock(Logger))
    with contextlib.suppress(DeadlineExceeded):
        async with keeping.while_removing(SPEC.name):
            if not is_answered:
                raise DeadlineExceeded("no response")
    parts, plan = ProjectParts("shop", volumes=(SPEC,)), VolumePlan((), (), (SPEC.name,))
    if not is_answered:
        assert await keeping.check_use(parts, plan, CLUSTER, is_restart=False) is None
    await keeping._removals.update(CLUSTER, [SPEC.name])
    await to_thread(engine.remove)
    assert (await keeping.check_use(parts, plan, CLUSTER, is_restart=False)).retryable


async def test_an_unanswered_call_decides_nothing(engine, monkeypatch) -> None:
    """The evidence stays for the next one."""
    removals = await watch(engine)
    await to_thread(engine.remove)
    with monkeypatch.context() as patch, pytest.raises(Unavailable):  # noqa: PT012
        patch.setattr(engine, "list_volumes", Mock(side_effect=Unavailable("down")))
        await find(removals)
    assert removals.removed == ()
    assert await find(removals) == ((DATA,), ())


async def test_a_task_waits_until_the_leader_lets_it_create_the_volume(engine, tmp_path) -> None:
    """It does not fail, which would start a failover. An external volume is used as it is."""
    await watch(engine)
    await to_thread(engine.remove)
    keeping = VolumeKeeping(engine, tmp_path, ChangeSignal(), Mock(Logger))
    required, creatable = VolumePlan((), (), (SPEC.name,)), VolumePlan((), (REQUEST,))

    async def check(plan, spec=SPEC):
        parts = ProjectParts("shop", volumes=(spec,))
        return await keeping.check_use(parts, plan, CLUSTER, is_restart=False)

    assert await check(required, replace(SPEC, external=True)) is None
    assert (await check(required)).retryable
    assert await check(creatable) is None
    assert await check(required) is None
