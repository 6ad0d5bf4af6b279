"""Tests how replica counts and other numbers are written for users."""

import pytest

from dray.views import SlotState, SlotStateCount
from dray.views.text import format_number, format_replica_counts


@pytest.mark.parametrize(
    ("counts", "desired", "text"),
    [
        ([("RUNNING", 3, 0)], 3, "3 of 3 running"),
        ([("STARTING", 1, 0), ("RUNNING", 2, 0)], 3, "2 of 3 running, 1 starting"),
        ([("FAILED", 1, 1)], 1, "0 of 1 running, 1 in a crash loop"),
        ([("RUNNING", 2, 1)], 2, "1 of 2 running, 1 in a crash loop"),
        ([("COMPLETED", 1, 0)], 1, "1 of 1 completed"),
        ([("RUNNING", 1, 0), ("COMPLETED", 1, 0)], 2, "1 of 2 running, 1 completed"),
        ([], 2, "0 of 2 running"),
        ([("STOPPING", 1, 0)], 0, "1 stopping"),
        ([], 0, "no containers"),
    ],
)
def test_running_replicas_are_counted_first(counts, desired, text):
    """The other states follow."""
    slots = [SlotStateCount(SlotState[state], count, looping) for state, count, looping in counts]
    assert format_replica_counts(slots, desired) == text


@pytest.mark.parametrize(
    ("number", "digits", "text"),
    [
        (99.7, 2, "100"),
        (9.99, 2, "10"),
        (0.0000123, 2, "0.000012"),
        (42.14, 3, "42.1"),
        (123_456.7, 4, "123457"),
        (1e12, 3, "1000000000000"),
        (0, 3, "0"),
    ],
)
def test_numbers_have_no_exponent(number, digits, text):
    """Neither large nor small ones, nor one that is rounded up to the next power of ten."""
    assert format_number(number, digits) == text
