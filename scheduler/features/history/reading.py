"""Answers a query from one scheduler's files."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Final

from dray.errors import Unavailable
from dray.scheduler.features.history.core.blocks import (
    DIGEST_HOURS,
    HOUR_MINUTES,
    Block,
    BlockId,
    group_for_digests,
)
from dray.scheduler.features.history.core.grid import Grid
from dray.scheduler.features.history.core.marks import select_marks
from dray.scheduler.features.history.core.query import (
    PARTS_MAX,
    Query,
    SeriesReader,
    coarsen_for_parts,
)
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.state.core.cluster import ClusterState
from dray.views import GetMetricsResponse, Mark

_LATE_MARK_HOURS: Final = 24  # a mark is stored when it is found, and that of a job at its end


def read_history(
    files: HistoryFiles, recorder: Recorder | None, state: ClusterState, query: Query, grid: Grid
) -> tuple[GetMetricsResponse, list[str]]:
    """Return the response to a query, and warnings; blocks.

    Raises:
        Unavailable: The directory cannot be read.
    """
    unstored = recorder.encode_open_minute() if recorder else {}
    try:
        with contextlib.suppress(FileNotFoundError):  # an hour was merged meanwhile
            return _read_history(files, unstored, state, query, grid)
        return _read_history(files, unstored, state, query, grid)
    except OSError as error:
        raise Unavailable(f"cannot read the history of metrics: {error}") from error


def _read_history(
    files: HistoryFiles,
    unstored: Mapping[BlockId, bytes],
    state: ClusterState,
    query: Query,
    grid: Grid,
) -> tuple[GetMetricsResponse, list[str]]:
    reader, marks, problems = SeriesReader(query), dict[Mark, None](), []
    ids, digested = {*files.list_blocks(), *unstored}, set[BlockId]()
    if query.with_parts:
        within = [item for item in ids if _is_within(item, grid)]
        problems += files.scan(within, unstored, lambda block, _: reader.find_parts(block))
        grid = coarsen_for_parts(grid, len(reader.parts))
    if grid.step_minutes % (DIGEST_HOURS * HOUR_MINUTES) == 0:
        for span in group_for_digests(item for item in ids if _is_within(item, grid)):
            if files.visit_digest(span, lambda digest: reader.add_block(digest, 0, grid)):
                digested.update(span)

    def visit(block: Block, skipped: int) -> None:
        if _is_within(block.id, grid) and block.id not in digested:
            reader.add_block(block, skipped, grid)
        # A node's outage may have begun long before the range, and end long after it.
        is_near = _is_within(block.id, grid, _LATE_MARK_HOURS)
        marks.update(dict.fromkeys(block.read_marks(only_of_nodes=not is_near)))

    problems += files.scan(ids, unstored, visit)
    hours = reader.list_incomplete_hours(grid)
    incomplete = [item for item in ids if item.hour in hours]
    problems += files.scan(incomplete, unstored, lambda block, _: reader.add_minutes(block, grid))
    warnings = [f"some history is missing: {problem}" for problem in problems[:1]]
    if len(reader.parts) > PARTS_MAX:
        warnings.append(f"only {PARTS_MAX:,} parts are shown; ask for one project or service")
    now_minute = int(state.now_unix_s // 60)
    parts = (
        reader.build_history(part, grid, now_minute) for part in sorted(reader.parts)[:PARTS_MAX]
    )
    since_unix_s, until_unix_s = 60.0 * grid.start_minute, 60.0 * grid.end_minute
    response = GetMetricsResponse(
        start_unix_s=since_unix_s,
        step_s=60.0 * grid.step_minutes,
        point_count=grid.point_count,
        total=reader.build_history(query.subject, grid, now_minute),
        parts=tuple(part for part in parts if part.series),
        marks=select_marks(marks, state.snapshot, query.subject, since_unix_s, until_unix_s),
    )
    return response, warnings


def _is_within(block_id: BlockId, grid: Grid, later_hours: int = 0) -> bool:
    last_hour = (grid.end_minute - 1) // HOUR_MINUTES + later_hours
    return grid.start_minute // HOUR_MINUTES <= block_id.hour <= last_hour
