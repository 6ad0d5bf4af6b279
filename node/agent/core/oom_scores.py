"""Chooses the order in which the kernel kills containers when their node is full.

The kernel adds a score to each process's use of memory, in thousandths of the host's, and kills the
highest. No score is negative, so that a container never outlasts the host's own programs.
"""

from __future__ import annotations

from typing import Final

from dray.cluster.ingress import PROXY
from dray.data.databases import has_database_files
from dray.model import TaskSpecEntry, has_data

NEW_FOR_S: Final = 60.0
OOM_SCORE_MAX: Final = 1000
_DATA_SCORE: Final = 250
_STATELESS_SCORE: Final = 550
_NEW_SCORE: Final = 450  # added at first: a failover that does not fit spares what already runs


def choose_oom_score(entry: TaskSpecEntry, *, is_new: bool) -> int:
    """Return a container's `oom_score_adj`; 0 also if its service sets its own."""
    container = entry.template.container
    is_essential = entry.service == PROXY or (has_database_files(container) and not entry.is_job)
    if is_essential or container.limits.oom_score_adj is not None:
        return 0
    return (_DATA_SCORE if has_data(container) else _STATELESS_SCORE) + _NEW_SCORE * is_new
