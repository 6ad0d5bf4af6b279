"""The transactions of a round are as few as its size allows."""

from __future__ import annotations

from dray.scheduler.planning.round.transactions import Batch, merge_batches
from dray.scheduler.store.interface import Delete, Put


def test_a_few_verdicts_are_stored_with_the_first_steps() -> None:
    """Steps do not wait for a transaction of their own, and later ones stay as they are."""
    verdicts = Batch((Put("verdict", b"1"), Delete("old")))
    first, second = Batch((Put("node-1", b"2"),)), Batch((Put("node-1", b"3"),))
    both = Batch((*verdicts.operations, *first.operations))
    assert merge_batches([verdicts], [first, second]) == [both, second]


def test_verdicts_alone_and_steps_alone_stay() -> None:
    """There is nothing to join."""
    one = Batch((Put("a", b""),))
    assert merge_batches([one], []) == [one]
    assert merge_batches([], [one]) == [one]


def test_what_is_large_or_written_twice_is_not_joined() -> None:
    """A transaction names each key once, and has a limit."""
    verdict, same = Batch((Put("a", b"1"),)), Batch((Put("a", b"2"),))
    large = Batch((Put("b", bytes(100_000)),))
    many = Batch(tuple(Put(f"n{number}", b"") for number in range(100)))
    for steps in (same, large, many):
        assert merge_batches([verdict], [steps]) == [verdict, steps]
