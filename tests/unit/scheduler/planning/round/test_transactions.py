"""The transactions of a round are as few as its size allows."""

from __future__ import annotations

from dray.scheduler.planning.round.transactions import WriteBatch, merge_batches
from dray.scheduler.store.interface import Delete, Put


def test_a_small_verdict_batch_is_merged_into_the_first_step_batch() -> None:
    """Steps do not wait for a transaction of their own, and later ones stay as they are."""
    verdicts = WriteBatch((Put("verdict", b"1"), Delete("old")))
    first, second = WriteBatch((Put("node-1", b"2"),)), WriteBatch((Put("node-1", b"3"),))
    both = WriteBatch((*verdicts.operations, *first.operations))
    assert merge_batches([verdicts], [first, second]) == [both, second]


def test_a_batch_with_nothing_to_merge_is_unchanged() -> None:
    """There is nothing to join."""
    one = WriteBatch((Put("a", b""),))
    assert merge_batches([one], []) == [one]
    assert merge_batches([], [one]) == [one]


def test_large_or_overlapping_batches_are_not_merged() -> None:
    """A transaction names each key once, and has a limit."""
    verdict, same = WriteBatch((Put("a", b"1"),)), WriteBatch((Put("a", b"2"),))
    large = WriteBatch((Put("b", bytes(100_000)),))
    many = WriteBatch(tuple(Put(f"n{number}", b"") for number in range(100)))
    for steps in (same, large, many):
        assert merge_batches([verdict], [steps]) == [verdict, steps]
