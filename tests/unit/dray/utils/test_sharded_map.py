"""A sharded map's views are immutable, and report the keys that changed between them."""

from __future__ import annotations

import itertools
import random

import pytest

from dray.names import TaskId
from dray.utils.sharded_map import ShardedMap, ShardedMapView, changed_keys
from tests.support.builders import task_id


def test_a_view_is_unaffected_by_later_writes() -> None:
    """Puts and drops after a view show in the next one only; equal moments share one view."""
    shards: ShardedMap[TaskId, int] = ShardedMap()
    for number in range(100):
        shards.put(task_id(number), number)
    before = shards.view()
    assert shards.view() is before
    shards.put(task_id(1), -1)
    shards.drop(task_id(2))
    shards.drop(task_id(500))
    after = shards.view()
    assert dict(before) == {task_id(number): number for number in range(100)}
    assert after[task_id(1)] == -1
    assert task_id(2) not in after
    assert (len(before), len(after)) == (100, 99)
    assert shards.get(task_id(2)) is None


def test_a_write_copies_only_one_shard() -> None:
    """What did not change is the same object in both views."""
    shards: ShardedMap[TaskId, tuple[int]] = ShardedMap()
    for number in range(10_000):
        shards.put(task_id(number * 1000), (number,))
    before = shards.view()
    shards.put(task_id(5), (0,))
    after = shards.view()
    shared = sum(a is b for a, b in zip(before.parts, after.parts, strict=True))
    assert shared == len(before.parts) - 1


@pytest.mark.unmeasured
def test_changed_keys_are_found_between_any_two_views() -> None:
    """Of any two views the changed keys are found, also when others were taken in between."""
    shards: ShardedMap[TaskId, tuple[int]] = ShardedMap()
    views: list[ShardedMapView[TaskId, tuple[int]]] = []
    rng = random.Random(5)
    for _ in range(40):
        for _ in range(rng.randrange(4)):
            key = task_id(rng.randrange(30))
            if rng.random() < 0.3:
                shards.drop(key)
            else:
                shards.put(key, (rng.randrange(3),))
        views.append(shards.view())
    for first, second in itertools.combinations(views, 2):
        assert second.written_since(first) is not None
        for one, other in ((first, second), (second, first)):
            found = changed_keys(one, other)
            assert len(found) == len(set(found))
            assert set(found) == set(changed_keys(dict(one), dict(other)))


def test_changed_keys_are_still_found_beyond_the_history_limit() -> None:
    """Beyond the bound, and between maps, everything is compared: the answer is the same."""
    shards: ShardedMap[TaskId, int] = ShardedMap(written_keys_max=10)
    start = shards.view()
    for number in range(5):
        shards.put(task_id(number), number)
    near = shards.view()
    assert near.written_since(start) == {task_id(number) for number in range(5)}
    for number in range(5, 11):
        shards.put(task_id(number), number)
    far = shards.view()
    assert far.written_since(near) == {task_id(number) for number in range(5, 11)}
    assert far.written_since(start) is None
    assert set(changed_keys(start, far)) == {task_id(number) for number in range(11)}
    for number in range(40):
        shards.put(task_id(number), -1)
    last = shards.view()
    assert last.written_since(far) is None
    assert set(changed_keys(far, last)) == {task_id(number) for number in range(40)}
    assert last.written_since(last) == set()
    assert last.written_since(ShardedMap[TaskId, int]().view()) is None


def test_copies_are_independent() -> None:
    """A copy has the same entries, whatever the keys are, and neither shows the other's changes."""
    first: ShardedMap[tuple[int, str], int] = ShardedMap(parts=4, number_of=hash)
    for number in range(20):
        first.put((number, "a"), number)
    second = first.copy()
    first.put((1, "a"), -1)
    second.drop((2, "a"))
    assert (first.get((1, "a")), second.get((1, "a"))) == (-1, 1)
    assert (first.get((2, "a")), second.get((2, "a"))) == (2, None)
    assert (len(first), len(second), sorted(first)[2]) == (20, 19, (2, "a"))


def test_only_the_latest_views_are_tracked_however_few_keys_were_written() -> None:
    """The leader makes a view for each report, for months; older ones are still compared right."""
    entries: ShardedMap[str, int] = ShardedMap()
    views = []
    for number in range(600):
        entries.put(f"task {number}", number)
        views.append(entries.view())
    assert views[-1].written_since(views[-3]) == {"task 598", "task 599"}
    assert views[-1].written_since(views[0]) is None
    assert len(changed_keys(views[0], views[-1])) == 599
