"""Keeps the last hour of resource usage for the host and each replica, as per-minute averages.

A replica slot takes about 1 kB: 60 times five 16-bit numbers, accurate to a thousandth.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from typing import Final, NamedTuple

from dray.model import SlotKey
from dray.views import SlotUsage, UsageHistory, UsageQuery, UsageSeries

BUCKET_DURATION_S: Final = 60.0
BUCKETS_MAX: Final = 60
# Twice the tasks of a node: the last of an hour's deployments and jobs.
TRACKED_SLOTS_MAX: Final = 1_016
_MANTISSA_BITS: Final = 11  # mantissa bits; the rest of the 16 are the exponent


class UsageSample(NamedTuple):
    """One usage sample, in the units of `UsageSeries`."""

    cpu_millis: int = 0
    memory_bytes: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    connections_millis: int = 0

    def plus(self, other: UsageSample) -> UsageSample:
        """Return the sum of both."""
        return UsageSample(*(left + right for left, right in zip(self, other, strict=True)))


_FIELD_COUNT: Final = len(UsageSample._fields)


class UsageRecorder:
    """The last hour of usage, in one ring buffer for the host and one for each active slot."""

    def __init__(self) -> None:
        self._host_ring = _new_ring()
        self._ring_by_slot: dict[SlotKey, array[int]] = {}
        self._closed_bucket_count = 0  # that have ended
        self._bucket_started_at_s: float | None = None
        self._bucket_sample_count = 0  # since then
        self._bucket_sums: dict[SlotKey | None, array[int]] = {}

    def record_sample(
        self, now_s: float, host_sample: UsageSample, slots: Mapping[SlotKey, UsageSample]
    ) -> None:
        """Take a sample, several a minute.

        Args:
            now_s: The time, monotonic.
            host_sample: CPU and memory of the whole host.
            slots: What runs on it.
        """
        if self._bucket_started_at_s is None:
            self._bucket_started_at_s = now_s
        while now_s - self._bucket_started_at_s >= BUCKET_DURATION_S:
            self._close_bucket()
            self._bucket_started_at_s += BUCKET_DURATION_S
        self._bucket_sample_count += 1
        host_sums = self._add_to_bucket(None, host_sample)
        for key, used in slots.items():
            self._add_to_bucket(key, used)
            host_sums[2] += used[2]
            host_sums[3] += used[3]
            host_sums[4] += used[4]

    def _add_to_bucket(self, key: SlotKey | None, used: UsageSample) -> array[int]:
        """Add to the sums of this minute, and return them; 500 slots take less than 1 ms."""
        sums = self._bucket_sums.get(key)
        if sums is None:
            self._bucket_sums[key] = sums = array("q", used)
            return sums
        sums[0] += used[0]
        sums[1] += used[1]
        sums[2] += used[2]
        sums[3] += used[3]
        sums[4] += used[4]
        return sums

    def _close_bucket(self) -> None:
        """Put the averages of the last minute into the rings; forget slots without any."""
        at = self._closed_bucket_count % BUCKETS_MAX * _FIELD_COUNT
        self._closed_bucket_count += 1
        averages = self._compute_bucket_averages()
        for key in averages.keys() - self._ring_by_slot.keys() - {None}:
            assert key is not None
            self._ring_by_slot[key] = _new_ring()
        zeros = array("H", bytes(2 * _FIELD_COUNT))
        for key, ring in ((None, self._host_ring), *self._ring_by_slot.items()):
            used = averages.get(key)
            ring[at : at + _FIELD_COUNT] = (
                zeros if used is None else array("H", map(_encode_float16, used))
            )
        idle = [key for key, ring in self._ring_by_slot.items() if key not in averages]
        excess = len(self._ring_by_slot) - TRACKED_SLOTS_MAX
        for number, key in enumerate(idle):
            if number < excess or not any(self._ring_by_slot[key]):
                del self._ring_by_slot[key]
        self._bucket_sample_count, self._bucket_sums = 0, {}

    def _compute_bucket_averages(self) -> dict[SlotKey | None, UsageSample]:
        samples = max(1, self._bucket_sample_count)
        return {
            key: UsageSample(*[number // samples for number in sums])
            for key, sums in self._bucket_sums.items()
        }

    def query_history(self, query: UsageQuery) -> UsageHistory:
        """Return the last hour of usage of the host and of the requested slots."""
        now = self._compute_bucket_averages()
        requested = {
            key
            for key in (*self._ring_by_slot, *now)
            if key is not None
            and key.project == query.project
            and query.service in ("", key.service)
        }
        slots = tuple(
            SlotUsage(key, self._build_series(self._ring_by_slot.get(key), now.get(key)))
            for key in sorted(requested)
        )
        return UsageHistory(
            BUCKET_DURATION_S, self._build_series(self._host_ring, now.get(None)), slots
        )

    def _build_series(self, ring: array[int] | None, now: UsageSample | None) -> UsageSeries:
        """Return what a ring has, the oldest first, and the minute that has not ended."""
        count = min(self._closed_bucket_count, BUCKETS_MAX - 1)
        ring = ring or _new_ring()
        columns = []
        for number in range(_FIELD_COUNT):
            indexes = range(self._closed_bucket_count - count, self._closed_bucket_count)
            column = [
                _decode_float16(ring[at % BUCKETS_MAX * _FIELD_COUNT + number]) for at in indexes
            ]
            columns.append((*column, now[number] if now else 0))
        return UsageSeries(*columns)


def _new_ring() -> array[int]:
    return array("H", bytes(2 * BUCKETS_MAX * _FIELD_COUNT))


def _encode_float16(number: int) -> int:
    """Encode a number as 16 bits of mantissa and exponent; at most 4 * 10**12."""
    number = max(0, number)  # a kernel's counters may go back a little
    zeros = max(0, number.bit_length() - _MANTISSA_BITS)
    return min(0xFFFF, zeros << _MANTISSA_BITS | number >> zeros)


def _decode_float16(packed: int) -> int:
    return (packed & (1 << _MANTISSA_BITS) - 1) << (packed >> _MANTISSA_BITS)
