"""Only a project's own volumes are replaced, and only where the engine stores them."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from dray.daemon.log import get_logger
from dray.errors import FailedPrecondition, NotFound
from dray.model import VolumeSpec
from dray.node.runtime.interface import VolumeRequest
from dray.node.volumes.directories import parse_userns_offset
from dray.node.volumes.transfers import VolumeTransfers
from dray.views import VolumeTarget
from tests.support.builders import CLUSTER_ID
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

MADE = VolumeSpec("data", "data")
SHARE = (("device", ":/srv"), ("o", "addr=192.0.2.1"), ("type", "nfs"))
OURS = (("dray.project", "shop"),)


@pytest.mark.parametrize(
    ("there", "made", "why"),
    [
        (VolumeRequest("data"), MADE, "does not belong to project shop"),
        (
            VolumeRequest("data", labels=(("dray.project", "bank"),)),
            MADE,
            "does not belong to project",
        ),
        (
            VolumeRequest("data", "local", SHARE, OURS),
            None,
            "not stored by this node's Docker Engine",
        ),
        (VolumeRequest("data", "cloud", (), OURS), None, "not stored by this node's Docker Engine"),
        (
            VolumeRequest("other"),
            VolumeSpec("data", "data", driver_opts=SHARE),
            "not stored by this node",
        ),
    ],
)
async def test_foreign_and_shared_volumes_are_not_replaced(
    there: VolumeRequest, made: VolumeSpec | None, why: str
) -> None:
    """Another project's, a person's, and what all nodes share: that would be copied to itself."""
    runtime = FakeRuntime(FakeEngine(lambda: 0.0))
    assert await runtime.ensure_volume(there) is None
    target = VolumeTarget("n1", "data", "shop", is_emptied=True, made=made)
    with pytest.raises(FailedPrecondition, match=why):
        await VolumeTransfers(runtime, get_logger("test")).replace(target, CLUSTER_ID, _nothing())
    assert await runtime.volume_exists(there.name)


async def _nothing() -> AsyncIterator[bytes]:
    yield b""


async def test_a_project_reads_only_its_own_volumes() -> None:
    """A deployer is authorised by the project's name."""
    runtime = FakeRuntime(FakeEngine(lambda: 0.0))
    await runtime.ensure_volume(VolumeRequest("data", labels=OURS))
    transfers = VolumeTransfers(runtime, get_logger("test"))
    await transfers.check_project_owns_volume(VolumeTarget("n1", "data", "shop"))
    for is_manifest in (False, True):
        pieces = transfers.read(VolumeTarget("n1", "data", "bank"), is_manifest=is_manifest)
        with pytest.raises(NotFound):
            _ = [piece async for piece in pieces]


async def test_a_volume_that_was_not_adopted_gets_a_hint() -> None:
    """It exists, so the message alone would mislead."""
    runtime = FakeRuntime(FakeEngine(lambda: 0.0))
    await runtime.ensure_volume(VolumeRequest("shop_data"))
    transfers = VolumeTransfers(runtime, get_logger("test"))
    with pytest.raises(NotFound, match="project shop has no volume shop_data") as refusal:
        await transfers.check_project_owns_volume(VolumeTarget("n1", "shop_data", "shop"))
    assert "only binds a directory, and a tenant's project adopts none" in refusal.value.hint


def test_a_volume_lock_allows_several_readers_or_one_writer() -> None:
    """A restore would remove the files that a backup reads."""
    transfers = VolumeTransfers(FakeRuntime(FakeEngine(lambda: 0.0)), get_logger("test"))
    for first, second in ((True, True), (True, False), (False, True)):
        with (
            transfers.lock("data", is_exclusive=first),
            pytest.raises(FailedPrecondition, match="is running"),
            transfers.lock("data", is_exclusive=second),
        ):
            pass
    with transfers.lock("data"), transfers.lock("data"), transfers.lock("logs", is_exclusive=True):
        pass


def test_the_userns_remap_offset_is_parsed_from_the_volume_path() -> None:
    """With `userns-remap` the engine's directory is named after root's user and group."""
    assert parse_userns_offset("/var/lib/docker/231072.231073/volumes/data/_data") == (
        231072,
        231073,
    )
    assert parse_userns_offset("/srv/docker/20.10/volumes/data/_data") == (0, 0)
