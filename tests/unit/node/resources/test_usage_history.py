"""A node keeps an hour of what it and its slots used, in little memory."""

from __future__ import annotations

import tracemalloc

import pytest

from dray.model import SlotKey
from dray.node.resources.core.usage_history import (
    BUCKET_DURATION_S,
    TRACKED_SLOTS_MAX,
    UsageRecorder,
    UsageSample,
)
from dray.views import UsageQuery

WEB, DB = SlotKey("shop", "web", 1), SlotKey("shop", "db", 1)
MACHINE = UsageSample(900, 3 << 30)
EVERY_S = 5


def used_for(
    recent: UsageRecorder, begin: int, minutes: int, slots: dict[SlotKey, UsageSample]
) -> int:
    """Take samples for so many minutes; return when the next one begins."""
    end = begin + minutes * int(BUCKET_DURATION_S)
    for now_s in range(begin, end, EVERY_S):
        recent.record_sample(float(now_s), MACHINE, slots)
    return end


def test_usage_is_averaged_per_minute_including_the_current_one() -> None:
    """What the machine has received is the sum of its slots."""
    recent = UsageRecorder()
    end = used_for(
        recent, 0, 2, {WEB: UsageSample(500, 64 << 20, 70_000, 900, 2_500), DB: UsageSample(20)}
    )
    recent.record_sample(float(end), MACHINE, {WEB: UsageSample(100)})
    found = recent.query_history(UsageQuery("shop", "web"))
    assert found.machine.cpu_millis == (900, 900, 900)
    assert found.machine.received_bytes == (69_952, 69_952, 0)  # a thousandth is left out
    (web,) = found.slots
    assert (web.slot, web.used.cpu_millis) == (WEB, (500, 500, 100))
    assert web.used.memory_bytes == (64 << 20, 64 << 20, 0)
    assert web.used.connections_millis == (2_500, 2_500, 0)
    assert [each.slot for each in recent.query_history(UsageQuery("shop")).slots] == [DB, WEB]
    assert not recent.query_history(UsageQuery()).slots


def test_usage_of_an_exited_task_is_kept_for_an_hour() -> None:
    """A new task of the slot goes on where the last one ended."""
    recent = UsageRecorder()
    end = used_for(recent, 0, 1, {WEB: UsageSample(500)})
    end = used_for(recent, end, 58, {})
    (web,) = recent.query_history(UsageQuery("shop")).slots
    assert (len(web.used.cpu_millis), web.used.cpu_millis[0]) == (59, 500)
    used_for(recent, end, 3, {})
    assert not recent.query_history(UsageQuery("shop")).slots


def test_minutes_without_samples_are_zero_in_the_history() -> None:
    """The daemon may have been late, or the machine asleep."""
    recent = UsageRecorder()
    recent.record_sample(0.0, MACHINE, {})
    recent.record_sample(3 * BUCKET_DURATION_S, MACHINE, {})
    assert recent.query_history(UsageQuery()).machine.cpu_millis == (900, 0, 0, 900)


@pytest.mark.parametrize("number", [0, 1, 2_047, 2_049, 123_456_789, 1 << 41])
def test_stored_usage_values_lose_at_most_0_1_percent_precision(number: int) -> None:
    """Small ones are exact."""
    recent = UsageRecorder()
    used_for(recent, 0, 1, {WEB: UsageSample(number)})
    recent.record_sample(BUCKET_DURATION_S, MACHINE, {})
    (web,) = recent.query_history(UsageQuery("shop")).slots
    kept = web.used.cpu_millis[0]
    assert number * 0.999 <= kept <= number
    assert number > 2_048 or kept == number


def test_out_of_range_readings_are_clamped() -> None:
    """The daemon goes on, whatever the kernel's counters say."""
    recent = UsageRecorder()
    used_for(recent, 0, 1, {WEB: UsageSample(-5, 1 << 45)})
    recent.record_sample(BUCKET_DURATION_S, MACHINE, {})
    (web,) = recent.query_history(UsageQuery("shop")).slots
    assert web.used.cpu_millis[0] == 0
    assert web.used.memory_bytes[0] > 1 << 41


def test_tracked_slots_are_capped_and_take_under_1_kb_each() -> None:
    """However many jobs begin and end, there is a limit."""
    recent = UsageRecorder()
    slots = [SlotKey("shop", f"job-run-{number}", 1) for number in range(2 * TRACKED_SLOTS_MAX)]
    tracemalloc.start()
    try:
        now_s = 0
        for part in range(0, len(slots), TRACKED_SLOTS_MAX // 4):
            running = dict.fromkeys(slots[part : part + TRACKED_SLOTS_MAX // 4], UsageSample(1))
            now_s = used_for(recent, now_s, 1, running)
        recent.record_sample(float(now_s), MACHINE, {})
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(recent.query_history(UsageQuery("shop")).slots) == TRACKED_SLOTS_MAX
    assert size < 1_000 * TRACKED_SLOTS_MAX, size
