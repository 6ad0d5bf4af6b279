"""`dray volume rm` lets a service start empty only where the user has removed its data."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.api.v1 import cluster_pb2
from dray.scheduler.features.volumes.core.operations import Kind, Step, VolumeBusy
from dray.scheduler.features.volumes.handlers.storage import StorageHandlers
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from dray.scheduler.store.interface import Put, Txn
from dray.views import StorageRemoved
from tests.support.fakes.store import MemoryData, MemoryStore
from tests.unit.scheduler.features.volumes.builders import N1, N2, cluster, with_node, with_store

DATA = VolumePin("shop", "shop_data", N1, is_made=True)
MOVE = VolumeOperation("1", Kind.MOVE, Step.STOP, is_holding=True)
BUSY = VolumePin("shop", "shop_wal", N1, is_made=True, operation=MOVE)
MOVED = replace(DATA, node_id=N2, generation=2, stale_copies=(VolumeCopy(N1, "n1", 1, True),))
UNMADE = replace(DATA, is_made=False)


class Handlers(StorageHandlers):
    """The handlers with a store in memory, and a node that gives these results."""

    def __init__(self, pin, results, *, is_leader=True, has_other_copy=False):
        view = with_store(cluster(), volume_pins={key_of(item): item for item in (pin, BUSY)})
        for node in view.observed.nodes:
            has_copy = has_other_copy and node == N2
            view = with_node(view, node, volumes=frozenset({"shop_data"} if has_copy else ()))
        leader = Mock(observed=view.observed) if is_leader else None
        self._states = Mock(current=lambda: Mock(snapshot=view.snapshot, leader_state=leader))
        self.store = MemoryStore(MemoryData(lambda: 0.0))
        self._environment, self._pins, self._results = Mock(store=self.store), (pin, BUSY), results

    async def _query_node(self, _node, _request, _kind):
        for result in self._results:
            yield None, result

    async def put(self, pin):
        """Store a pin."""
        await self.store.commit(Txn((), (Put(volume_key(pin.project, pin.volume), encode(pin)),)))

    async def read(self, name):
        """Return a stored pin, or None."""
        item = (await self.store.get(volume_key("shop", name))).item
        return item and decode_as(item, VolumePin)

    async def remove(self, name="shop_data", meanwhile=None):
        """Remove a volume from n1; `meanwhile` is stored just before the first write."""
        for pin in self._pins:
            await self.put(pin)

        async def commit(txn):
            if meanwhile and self._environment.store.commit.call_count == 1:
                await self.put(meanwhile)
            return await self.store.commit(txn)

        self._environment.store = Mock(get=self.store.get, commit=Mock(side_effect=commit))
        request = cluster_pb2.RemoveStorageRequest(node="n1", removal={"volumes": [name]})
        async with contextlib.aclosing(self.remove_storage(request)) as responses:
            assert len([response async for response in responses]) == len(self._results)
        assert await self.read("shop_wal") == BUSY
        return await self.read("shop_data")


def key_of(pin):
    """Return the key of a pin."""
    return VolumeKey(pin.project, pin.volume)


REMOVED = [StorageRemoved(name="shop_data")]


@pytest.mark.parametrize(
    ("results", "after"),
    [
        (REMOVED, None),
        ([StorageRemoved(name="shop_data", problem="it is in use")], UNMADE),
        ([StorageRemoved(name="shop_wal")], UNMADE),
    ],
    ids=["removed", "refused", "an image with the name of another volume"],
)
@pytest.mark.parametrize("is_leader", [True, False])
async def test_a_service_leaves_its_node_only_once_that_has_removed_the_volume(
    results, after, is_leader
):
    """Until then the data may still be there."""
    assert await Handlers(DATA, results, is_leader=is_leader).remove() == after


async def test_a_volume_is_remembered_while_another_node_has_a_copy():
    """The service must not start on that old data."""
    pin = await Handlers(DATA, REMOVED, has_other_copy=True).remove()
    assert pin.is_removed


@pytest.mark.parametrize("has_just_moved", [False, True])
async def test_removing_a_stale_copy_leaves_the_current_one_alone(has_just_moved):
    """Also if the move is committed during the call."""
    handlers = Handlers(DATA if has_just_moved else MOVED, REMOVED)
    assert await handlers.remove(meanwhile=MOVED) == replace(MOVED, stale_copies=())


async def test_a_pin_that_does_not_change_is_not_written():
    """Each write would make the planner's next transaction conflict."""
    handlers = Handlers(UNMADE, [])
    assert await handlers.remove() == UNMADE
    handlers._environment.store.commit.assert_not_called()


async def test_a_write_that_conflicts_is_repeated():
    """The planner writes pins too."""
    changed = replace(DATA, since_unix_s=5.0)
    assert await Handlers(DATA, []).remove(meanwhile=changed) == replace(changed, is_made=False)


async def test_a_volume_with_an_operation_is_not_removed():
    """It may be the only complete copy."""
    with pytest.raises(VolumeBusy):
        await Handlers(DATA, []).remove("shop_wal")


async def test_a_pin_that_the_store_no_longer_has_is_not_written_again():
    """The scheduler's copy of the store may be behind."""
    handlers = Handlers(DATA, REMOVED)
    handlers._pins = (BUSY,)
    assert await handlers.remove() is None
