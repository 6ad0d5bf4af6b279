"""Reads the series of a subject and its parts from blocks."""

from __future__ import annotations

import functools
import heapq
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import Final, TypeAlias

from dray.scheduler.features.history.core.blocks import (
    DIGEST_HOURS,
    HOUR_MINUTES,
    Block,
    decode_key,
    decode_minutes,
    decode_summaries,
)
from dray.scheduler.features.history.core.grid import Grid
from dray.scheduler.features.history.core.rows import (
    COLUMNS_BY_TABLE,
    P95,
    REQUESTS,
    USAGE,
    RowKey,
    Summary,
    add_summary,
    compute_p95_s,
)
from dray.scheduler.features.history.core.subjects import Subject
from dray.views import MetricGap, MetricHistory, MetricSeries
from dray.views.metrics import NO_DATA

GAPS_MAX: Final = 10  # of one history
PARTS_MAX: Final = 2_000
PART_POINTS_MAX: Final = 8_000  # of all parts together: 1 MB in a response
PART_MINUTES_MAX: Final = 40_000  # beyond it, parts are read from the summaries of hours
PART_HOURS_MAX: Final = 15_000  # beyond it, from digests

_Points: TypeAlias = dict[int, Summary]


@dataclass(frozen=True, slots=True)
class Query:
    """What a caller asks for.

    Attributes:
        subject: A route is found under every service that has had it.
        own_projects: For a caller who sees only some projects, when each was created: an earlier
            project of its name may have been another owner's. None: the caller sees all.
    """

    subject: Subject
    with_parts: bool = False
    own_projects: Mapping[str, float] | None = None

    def match(self, key: RowKey) -> Subject | None:
        """Return the subject or part that a key's rows belong to; None: they are not wanted."""
        found, own = key.subject, self.own_projects
        if key.table not in COLUMNS_BY_TABLE:
            return None
        if found.project and own is not None and own.get(found.project) != key.created_unix_s:
            return None
        if found == self.subject or (
            found.route and found._replace(service=self.subject.service) == self.subject
        ):
            return self.subject
        return found if self.with_parts and found.parent == self.subject else None


def coarsen_for_parts(grid: Grid, part_count: int) -> Grid:
    """Return a grid on which the parts fit into a response, and are read in under a second."""
    part_count = max(1, min(part_count, PARTS_MAX))
    part_minutes = part_count * (grid.end_minute - grid.start_minute)
    step_min_minutes = HOUR_MINUTES if part_minutes > PART_MINUTES_MAX else 1
    if part_minutes > PART_HOURS_MAX * HOUR_MINUTES:
        step_min_minutes *= DIGEST_HOURS
    return grid.coarsen(PART_POINTS_MAX // part_count, step_min_minutes)


class SeriesReader:
    """Collects the points of a query, one block at a time.

    Attributes:
        parts: The parts that were found, at most one more than `PARTS_MAX`.
    """

    def __init__(self, query: Query) -> None:
        self.parts: set[Subject] = set()
        self._query = query
        self._points: defaultdict[tuple[Subject, str], _Points] = defaultdict(dict)
        # Bit N is set if minute N of the grid has data; only for incomplete points.
        self._minutes: defaultdict[tuple[Subject, str], int] = defaultdict(int)
        self._find_target = functools.cache(self._match)
        self._last_keys: Sequence[bytes] = ()
        self._is_wanted: list[bool] = []  # for each of those keys
        self._targets: list[tuple[Subject, str]] = []  # for each wanted one

    def find_parts(self, block: Block) -> None:
        """Add the parts that a block has to `parts`."""
        if (keys := block.read_keys()) is not self._last_keys:
            found = list(map(self._find_target, keys))
            self._last_keys, self._is_wanted = keys, [target is not None for target in found]
            self._targets = [target for target in found if target is not None]

    def add_block(self, block: Block, skipped: int, grid: Grid) -> None:
        """Add a block's rows, except those of the `skipped` minutes of its hour."""
        self.find_parts(block)
        if not (targets := [self._points[target] for target in self._targets]):
            return
        entries = compress(block.read_entries(), self._is_wanted)
        offset, step = block.id.hour * HOUR_MINUTES - grid.start_minute, grid.step_minutes
        if step % HOUR_MINUTES == 0 and not skipped:
            for target, summary in zip(targets, decode_summaries(entries), strict=True):
                add_summary(target, offset // step, summary)
            return
        for target, entry in zip(targets, entries, strict=True):
            for minute, row in block.read_rows(entry, skipped):
                if 0 <= (number := (offset + minute) // step) < grid.point_count:
                    add_summary(target, number, (1, row, row))

    def list_incomplete_hours(self, grid: Grid) -> set[int]:
        """Return the hours of the points that lack some minutes, for `add_minutes`."""
        step = grid.step_minutes
        starts = {
            grid.start_minute + number * step
            for points in self._points.values()
            for number, (row_count, _, _) in points.items()
            if row_count < step
        }
        return {(s + n) // HOUR_MINUTES for s in starts for n in range(0, step, HOUR_MINUTES)}

    def add_minutes(self, block: Block, grid: Grid) -> None:
        """Note which minutes a block has data for, which a summary does not say."""
        self.find_parts(block)
        offset = block.id.hour * HOUR_MINUTES - grid.start_minute
        entries = compress(block.read_entries(), self._is_wanted)
        for target, minutes in zip(self._targets, map(decode_minutes, entries), strict=True):
            self._minutes[target] |= minutes << offset if offset >= 0 else minutes >> -offset

    def build_history(self, subject: Subject, grid: Grid, now_minute: int) -> MetricHistory:
        """Return the series of the subject or of one of its parts."""
        tables = {table: self._points.get((subject, table), {}) for table in COLUMNS_BY_TABLE}
        series = (_build_series(table, tables[table], grid.point_count) for table in tables)
        table = USAGE if tables[USAGE] else REQUESTS
        points, step = tables[table], grid.step_minutes
        missing = (
            min(step, now_minute - start) - (points[number][0] if number in points else 0)
            for number, start in enumerate(range(grid.start_minute, grid.end_minute, step))
        )
        minutes = self._minutes[subject, table]
        for number, (row_count, _, _) in points.items():
            if row_count >= step:
                minutes |= ((1 << step) - 1) << number * step
        gaps = _find_gaps(minutes, grid.start_minute, min(grid.end_minute, now_minute))
        missing_minutes = tuple(max(0, n) for n in missing)
        return MetricHistory(*subject, tuple(chain(*series)), missing_minutes, gaps)

    def _match(self, encoded: bytes) -> tuple[Subject, str] | None:
        key = decode_key(encoded)
        if (subject := self._query.match(key)) is None:
            return None
        if subject != self._query.subject and subject not in self.parts:
            if len(self.parts) > PARTS_MAX:
                return None
            self.parts.add(subject)
        return subject, key.table


def _find_gaps(minutes: int, start_minute: int, end_minute: int) -> tuple[MetricGap, ...]:
    """Return the longest runs of unset bits after the first set one, oldest first."""
    count = max(0, end_minute - start_minute)
    bits = f"{minutes:0{count}b}"[::-1][:count]
    runs = (match.span(1) for match in re.finditer("1(0+)", bits))
    longest = heapq.nlargest(GAPS_MAX, runs, key=lambda run: run[1] - run[0])
    return tuple(MetricGap(*(60.0 * (start_minute + n) for n in run)) for run in sorted(longest))


def _build_series(table: str, points: Mapping[int, Summary], count: int) -> Iterator[MetricSeries]:
    columns = COLUMNS_BY_TABLE[table]
    for column, (name, unit) in enumerate(columns):
        values, peaks = [NO_DATA] * count, [NO_DATA] * count
        for number, (row_count, sums, highest) in points.items():
            # Percentiles cannot be averaged, but their histograms can be added.
            value = (
                compute_p95_s(sums[len(columns) :])
                if name == P95
                else sums[column] * unit / row_count
            )
            if value is not None:
                values[number], peaks[number] = value, max(value, float(highest[column] * unit))
        if max(values) != NO_DATA:
            yield MetricSeries(name, tuple(values), tuple(peaks))
