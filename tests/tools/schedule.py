"""Decides which part of a test run starts next, from the recorded durations."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.support.plugins.suites import Suite
from tests.tools.layers import Layer

DURATIONS: Final = Path(__file__).with_name("durations.json")
DAEMON_PARTS_MAX: Final = 2  # more would make the daemons miss their deadlines
DAEMON_PART_CORES: Final = 0.5


def read_durations(suites: Iterable[Suite]) -> dict[str, float]:
    """Return the recorded seconds of each part in these suites together."""
    recorded = json.loads(DURATIONS.read_text())
    durations_s: dict[str, float] = {}
    for suite in suites:
        for name, seconds in recorded[suite].items():
            durations_s[name] = durations_s.get(name, 0) + seconds
    return durations_s


def record_durations(suite: Suite, durations_s: Mapping[str, float]) -> None:
    """Replace the recorded durations of a suite."""
    recorded = json.loads(DURATIONS.read_text())
    recorded[suite] = {name: math.ceil(seconds) for name, seconds in durations_s.items()}
    DURATIONS.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")


def sort_parts(parts: Collection[Layer], durations_s: Mapping[str, float]) -> list[Layer]:
    """Return the parts in the order in which they should start.

    Tests of daemons come first, since other parts can use the CPU while they wait. Plain checks
    follow, which report early. Otherwise the longest come first, so that none runs alone at the
    end. A part without a recorded duration counts as long.
    """
    return sorted(
        parts,
        key=lambda part: (
            not part.has_daemons,
            part.is_pytest,
            -durations_s.get(part.full_name, math.inf),
        ),
    )


def choose_next(waiting: Sequence[Layer], running: Collection[Layer], cores: int) -> Layer | None:
    """Return the first waiting part that may start now."""
    unfinished = {part.name for part in (*waiting, *running)}
    daemon_parts = sum(part.has_daemons for part in running)
    busy_cores = len(running) - daemon_parts + int(daemon_parts * DAEMON_PART_CORES)
    for part in waiting:
        has_capacity = daemon_parts < DAEMON_PARTS_MAX if part.has_daemons else busy_cores < cores
        if has_capacity and unfinished.isdisjoint(part.after):
            return part
    return None
