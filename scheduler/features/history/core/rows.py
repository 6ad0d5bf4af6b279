"""Defines the numbers that are stored for a subject and a minute, and the metrics made of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import add
from typing import Final, NamedTuple, TypeAlias

from dray.scheduler.features.history.core.subjects import Subject
from dray.scheduler.state.core.traffic import RequestStats

Row: TypeAlias = Sequence[int]
"""One number for each column of a table. Rows of `REQUESTS` go on with a histogram of durations."""
Summary: TypeAlias = tuple[int, Row, Row]
"""The number of some rows, the sum of each column, and the maximum of each metric."""

USAGE: Final = "usage"
DISK: Final = "disk"
REQUESTS: Final = "requests"
P95: Final = "p95_s"
# Each column is a metric and what its stored unit is worth. Earlier releases read the files too:
# they skip an unknown table, so add a table instead of changing one.
COLUMNS_BY_TABLE: Final[Mapping[str, Sequence[tuple[str, float]]]] = {
    USAGE: (
        ("cpu_millis", 1),
        ("memory_bytes", 1024),
        ("disk_io_bytes_per_s", 1),
        ("received_bytes_per_s", 1),
        ("sent_bytes_per_s", 1),
    ),
    DISK: (("disk_bytes", 1024 * 1024),),
    REQUESTS: (("requests_per_s", 1 / 60), ("errors_per_s", 1 / 60), (P95, 1e-4)),
}


class RowKey(NamedTuple):
    """Whose row it is.

    Attributes:
        created_unix_s: When the project was created, which tells it from others of its name.
    """

    table: str
    subject: Subject
    created_unix_s: float = 0.0


def add_summary[Key](summaries: dict[Key, Summary], key: Key, new: Summary) -> None:
    """Add a summary to that of a key."""
    if (known := summaries.get(key)) is not None:
        peaks = [a if a > b else b for a, b in zip(known[2], new[2], strict=False)]
        new = known[0] + new[0], list(map(add, known[1], new[1], strict=True)), peaks
    summaries[key] = new


def compute_p95_s(histogram: Row) -> float | None:
    """Return the 95th percentile of request counts by duration; None: there are no requests."""
    count = sum(histogram)
    return RequestStats(count, 0, tuple(histogram)).percentile_s(95) if count else None
