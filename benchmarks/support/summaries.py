"""Summarises several runs. What was never seen is null in JSON, and counted beside.

A figure of a run is in seconds, or infinite when what it waits for has not come. JSON knows no
infinity: such figures are printed as null, left out of median and worst, and their number is told.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

__all__ = ["NEVER", "beside", "shown", "summary"]

NEVER: Final = math.inf


def shown(run: Mapping[str, float], digits: int = 2) -> dict[str, float | None]:
    """Return a run's figures as JSON takes them; None: never."""
    return {key: _or_none(value, digits) for key, value in run.items()}


def summary(
    runs: Sequence[Mapping[str, float]],
    *,
    digits: int = 2,
    with_all: bool = False,
    leave: Collection[str] = (),
) -> dict[str, dict[str, Any]]:
    """Return median and worst of each figure, and in how many runs it is missing, if in any.

    Args:
        runs: At least one; all with the same figures.
        digits: Behind the decimal point.
        with_all: Return each run's figure as well.
        leave: Figures to leave out.
    """
    found: dict[str, dict[str, Any]] = {}
    for key in runs[0]:
        if key in leave:
            continue
        values = [run[key] for run in runs]
        seen = [value for value in values if math.isfinite(value)]
        figure: dict[str, Any] = {
            "median": round(statistics.median(seen), digits) if seen else None,
            "worst": round(max(seen), digits) if seen else None,
        }
        if len(seen) < len(values):
            figure["missing"] = len(values) - len(seen)
        if with_all:
            figure["all"] = [_or_none(value, digits) for value in values]
        found[key] = figure
    return found


def beside(runs: Mapping[str, Sequence[Mapping[str, float]]]) -> dict[str, dict[str, float | None]]:
    """Return the medians of each figure in two ways, and the ratio of the second to the first.

    What was never seen counts as later than all that was, so half of the runs may miss it.
    """
    found = {}
    for key in next(iter(runs.values()))[0]:
        medians = {way: statistics.median(run[key] for run in each) for way, each in runs.items()}
        first, second = medians.values()
        ratio = second / first if 0.0 < first < NEVER else NEVER
        found[key] = shown({**medians, "ratio": ratio})
    return found


def _or_none(value: float, digits: int) -> float | None:
    return round(value, digits) if math.isfinite(value) else None
