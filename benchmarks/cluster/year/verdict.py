"""Judges each quantity: it ends near where it stood after the first third, or under a cap.

The verdicts are `steady`, `capped`, `grows`, and `cap_not_checked` for a quantity that grows toward
a limit which the run cannot confirm.
"""

from __future__ import annotations

import fnmatch
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.cluster.year.workload import APPS
from dray.host.supervision.processes import LOG_BYTES_MAX
from dray.model import ClusterLimits
from dray.node.agent.logs.core import LOGS_MAX, LogRetention
from dray.node.gossip.core.members.roster import KNOWN_MEMBERS_MAX
from dray.scheduler.commands.commit import RESPONSE_TTL_S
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
    """What limits the quantities that match a pattern.

    Attributes:
        limit: The highest value; None: the run is too short to reach it, or cannot measure it.
        measured: The quantity that the limit applies to; empty: each one itself.
    """

    pattern: str
    limit: float | None
    enforced_by: str
    measured: str = ""


CAPS: Final = (
    Cap("*/files/log_archive", LOGS_MAX, "LOGS_MAX"),
    Cap("*/disk_bytes/log_archive", LogRetention().bytes_max, "the setting log_archive_size"),
    Cap("*/disk_bytes/daemon_logs", 2 * LOG_BYTES_MAX, "LOG_BYTES_MAX, for a log and its copy"),
    Cap("*/gossip_members", KNOWN_MEMBERS_MAX, "KNOWN_MEMBERS_MAX, with the removed ones"),
    Cap("*/quarantined_addresses", 509, "the node's subnet; they are free after QUARANTINE_S"),
    Cap("*/files/etcd_data", 4 + 5, "etcd's max-snapshots, beside its database and directories"),
    Cap("*/disk_bytes/etcd_wal", 6 * 64_000_000, "etcd's max-wals, and a preallocated file"),
    Cap(
        "etcd/*/events", ClusterLimits().events_max // EVENTS_PER_SLOT, "events_max", "keys/events"
    ),
    Cap(
        "etcd/*/revisions",
        ClusterLimits().revisions_max * len(APPS),
        "revisions_max",
        "keys/revisions",
    ),
    Cap("etcd/*/requests", 1.2 * RESPONSE_TTL_S, "leases of RESPONSE_TTL_S", "request_ttl_s"),
    Cap("etcd/*/removed-nodes", 65_536, "_REMOVED_NODE_SLOTS", "keys/removed-nodes"),
    Cap("etcd/*/status.problems", 1, "one record, of ENDED_PROBLEMS_MAX", "keys/status.problems"),
    Cap("*/local_directories", None, "CONTENT_TTL_S, a day; manifests: MANIFEST_TTL_S, 400 days"),
    Cap("*_bytes/dray's etcd", None, "etcd's snapshot-count: 10,000 changes in memory"),
)
# These may grow as fast as the size of all keys, each kind of which has its own verdict.
STORE_SIZES: Final = ("etcd/bytes_in_use", "etcd/database_bytes", "manager/disk_bytes/etcd_data")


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
    before, after = (
        {
            name: statistics.median(values[name] for values in window)
            for name in set().union(*series)
        }
        for window in (series[:third][-WINDOW:], series[-min(WINDOW, third) :])
    )
    return {
        name: {"first_third": before[name], "end": after[name], **_judge(name, before, after)}
        for name in sorted(before)
    }


def _judge(name: str, before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, str]:
    if after[name] <= RATIO_MAX * before[name]:
        return {"verdict": "steady"}
    if name in STORE_SIZES and (
        after[name] / _sum_key_bytes(after) <= RATIO_MAX * before[name] / _sum_key_bytes(before)
    ):
        return {"verdict": "capped", "cap": "the size of the keys; the leader compacts the history"}
    for cap in CAPS:
        if fnmatch.fnmatchcase(name, cap.pattern):
            measured = f"{name.partition('/')[0]}/{cap.measured}" if cap.measured else name
            if cap.limit is None:
                return {"verdict": "cap_not_checked", "cap": cap.enforced_by}
            if after[measured] <= cap.limit:
                text = f"{measured} <= {cap.limit:.0f}: {cap.enforced_by}"
                return {"verdict": "capped", "cap": text}
    return {"verdict": "grows"}


def _sum_key_bytes(values: Mapping[str, float]) -> float:
    return sum(value for name, value in values.items() if name.startswith("etcd/key_bytes/"))
