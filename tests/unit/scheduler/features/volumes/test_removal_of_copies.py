"""A move removes a copy only while another node confirms that it has the current one."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.errors import FailedPrecondition, NotFound
from dray.scheduler.features.volumes.core.operations import Kind, Step
from dray.scheduler.features.volumes.steps import transfers
from dray.scheduler.store.core.records import VolumeCopy, VolumePin
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.views import StorageAnswer, StorageRemoved, StoredVolume, VolumeTarget
from dray.volume_archive.entries import FileEntry, FileKind
from tests.unit.scheduler.features.volumes.builders import DATA, N1, N2, N3, cluster, with_store

MOVE = VolumeOperation("move-1", Kind.MOVE, Step.STOP, node_id=N2)
# It was on n3 long ago, and has just moved from n1 to n2.
STALE = (VolumeCopy(N3, "n3", 1, True), VolumeCopy(N1, "n1", 2, True))
MOVED = VolumePin("shop", "shop_data", N2, generation=3, stale_copies=STALE, operation=MOVE)


class Nodes:
    """The relays to some nodes that have the volume, each with the containers that use it."""

    def __init__(self, users, problem=""):
        self.users, self.problem, self.removed = users, problem, []

    @contextlib.asynccontextmanager
    async def open(self, node_id, request):
        """List or remove a node's volume."""

        async def output():
            if request.remove_storage:
                self.removed.append(node_id)
                yield StorageAnswer()
                yield StorageRemoved(name="shop_data", problem=self.problem)
            elif node_id in self.users:
                yield StorageAnswer(volumes=(StoredVolume("shop_data", users=self.users[node_id]),))
            else:
                yield StorageAnswer()

        yield Mock(output=output)


def make_attempt(nodes, stored=MOVED):
    """Return an attempt of the move; `stored` is the pin that the store has by now."""
    view = with_store(cluster(), volume_pins={DATA: stored})
    term = Mock(view=lambda: view, confirm_pin=AsyncMock(), environment=Mock(relays=nodes))
    return Mock(term=term, pins=[MOVED], operation=MOVE, finish=AsyncMock())


@pytest.mark.parametrize(("having", "removed"), [((N1, N2, N3), [N1]), ((N2, N3), [])])
async def test_only_the_copy_that_this_move_has_replaced_is_removed(having, removed):
    """An older stale copy has other data. A repeated step finds nothing to remove."""
    nodes = Nodes(dict.fromkeys(having, ()))
    await transfers.remove_source(attempt := make_attempt(nodes))
    assert nodes.removed == removed
    attempt.finish.assert_awaited_once()


@pytest.mark.parametrize(
    ("having", "stored"),
    [((N1,), MOVED), ((N1, N2), replace(MOVED, node_id=N1, operation=None))],
    ids=["the new copy has gone", "another leader has switched back"],
)
async def test_the_original_stays_if_it_may_be_needed(having, stored):
    """The step fails instead."""
    nodes = Nodes(dict.fromkeys(having, ()))
    with pytest.raises(FailedPrecondition):
        await transfers.remove_source(make_attempt(nodes, stored))
    assert not nodes.removed


async def test_a_copy_that_its_node_could_not_remove_stays_recorded():
    """It would otherwise pass for an unknown volume."""
    attempt = make_attempt(Nodes({N1: (), N2: ()}, problem="it is in use"))
    with pytest.raises(FailedPrecondition, match="it stays on n1: it is in use"):
        await transfers.remove_source(attempt)
    attempt.finish.assert_not_called()


@pytest.mark.parametrize(
    ("users", "error"), [({N2: ()}, None), ({N2: ("shell",)}, FailedPrecondition), ({}, NotFound)]
)
async def test_the_switch_needs_an_original_that_no_container_has(monkeypatch, users, error):
    """A container could have written to it after the comparison."""
    monkeypatch.setattr(transfers, "compare_copies", AsyncMock())
    attempt = make_attempt(Nodes(users))
    with pytest.raises(error) if error else contextlib.nullcontext():
        await transfers.compare_and_switch(attempt)
    assert attempt.finish.called == (error is None)


FIRST, SECOND = (FileEntry(name, FileKind.FILE, digest=name) for name in "ab")
IMMUTABLE = replace(SECOND, flags=("schg",))


@pytest.mark.parametrize(
    ("original", "copy", "refusal"),
    [
        ([FIRST, SECOND], [FIRST, SECOND], ""),
        ([FIRST, SECOND], [FIRST], "not exact"),
        ([FIRST], [FIRST, SECOND], "not exact"),
        ([FIRST, SECOND], [FIRST, replace(SECOND, digest="x")], "not exact"),
        ([FIRST, IMMUTABLE], [FIRST, IMMUTABLE], "immutable"),
    ],
    ids=["equal", "a file is missing", "a file is added", "other content", "cannot be removed"],
)
async def test_the_copy_must_equal_the_original_to_its_last_file(
    monkeypatch, original, copy, refusal
):
    """The original is removed afterwards."""

    async def read_manifest(_relays, node_id, _volume):
        for entry in original if node_id == N1 else copy:
            yield entry

    monkeypatch.setattr(transfers, "_read_manifest", read_manifest)
    sides = ((node, VolumeTarget(node, "shop_data", "shop")) for node in (N1, N2))
    with pytest.raises(FailedPrecondition, match=refusal) if refusal else contextlib.nullcontext():
        await transfers.compare_copies(Mock(), *sides)


@pytest.mark.parametrize(
    ("users", "obstacle", "refusal"),
    [({}, "", ""), ({N3: ()}, "", "has a volume of this name"), ({}, "no image", "no image")],
    ids=["free", "it has other data", "the services could not start"],
)
async def test_a_move_begins_only_if_its_target_can_take_it(monkeypatch, users, obstacle, refusal):
    """A failed move removes whatever the target has under that name."""

    async def read_manifest(*_):
        yield FIRST

    monkeypatch.setattr(transfers, "_read_manifest", read_manifest)
    monkeypatch.setattr(transfers, "prepare_target", AsyncMock(return_value=obstacle))
    monkeypatch.setattr(transfers, "require_no_layer_database", AsyncMock())
    attempt = make_attempt(Nodes(users))
    attempt.node_id = N3
    with pytest.raises(FailedPrecondition, match=refusal) if refusal else contextlib.nullcontext():
        await transfers.check_target(attempt)
    assert attempt.finish.called == (not refusal)
