"""Judges each quantity: it ends near where it stood after the first third, or under a cap."""

from __future__ import annotations

import fnmatch
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dray.host.supervision.processes import LOG_BYTES_MAX
from dray.model import ClusterLimits
from dray.node.agent.logs.core import LOGS_MAX, LogRetention
from dray.scheduler.store.core.events import EVENTS_PER_SLOT

RATIO_MAX: Final = 1.2
WINDOW: Final = 3  # checkpoints whose median counts
# These follow the tasks from node to node, so only their sums can be compared.
SUMMED: Final = (
    *("containers", "volumes", "interfaces", "mounts", "task_addresses", "routes", "neighbours"),
    *("nftables_*", "*/dray_run", "*/dray_other"),
)


@dataclass(frozen=True, slots=True)
class Cap:
    """A limit that dray enforces, and the quantities that may grow up to it.

    Attributes:
        measured: The quantity of the same node that the limit applies to; empty: each one itself.
    """

    patterns: tuple[str, ...]
    limit: float
    enforced_by: str
    measured: str = ""


CAPS: Final = (
    Cap(("*/files/log_archive",), LOGS_MAX, "LOGS_MAX"),
    Cap(("*/disk_bytes/log_archive",), LogRetention().bytes_max, "the setting log_archive_size"),
    Cap(("*/disk_bytes/daemon_logs",), 2 * LOG_BYTES_MAX, "LOG_BYTES_MAX, for a log and its copy"),
    Cap(
        ("etcd/*/events",),
        ClusterLimits().events_max // EVENTS_PER_SLOT,
        "ClusterLimits.events_max",
        "keys/events",
    ),
)


def _flatten(sample: Mapping[str, Mapping[str, float]]) -> Counter[str]:
    """Return the quantities to judge. The newest node is never old, so it counts only in sums."""
    values: Counter[str] = Counter()
    for source, quantities in sample.items():
        for name, value in quantities.items():
            if any(fnmatch.fnmatchcase(name, pattern) for pattern in SUMMED):
                values[f"nodes/{name}"] += value
            elif source != "newest":
                values[f"{source}/{name}"] = value
    return values


def judge(samples: Sequence[Mapping[str, Mapping[str, float]]]) -> dict[str, dict[str, Any]]:
    """Return each quantity after the first third and at the end, and its verdict."""
    series = [_flatten(sample) for sample in samples]
    third = math.ceil(len(series) / 3)
    early, late = series[:third][-WINDOW:], series[-min(WINDOW, third) :]
    verdicts = {}
    for name in sorted(set().union(*series)):
        before, after = (statistics.median(v[name] for v in window) for window in (early, late))
        verdict = {"first_third": before, "end": after, "verdict": "steady"}
        if after > RATIO_MAX * before:
            verdict |= _find_cap(name, late) or {"verdict": "grows"}
        verdicts[name] = verdict
    return verdicts


def _find_cap(name: str, late: Sequence[Counter[str]]) -> dict[str, Any] | None:
    for cap in CAPS:
        if any(fnmatch.fnmatchcase(name, pattern) for pattern in cap.patterns):
            measured = f"{name.partition('/')[0]}/{cap.measured}" if cap.measured else name
            if statistics.median(values[measured] for values in late) <= cap.limit:
                return {"verdict": "capped", "cap": f"{measured} <= {cap.limit}: {cap.enforced_by}"}
    return None
