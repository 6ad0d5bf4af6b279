"""Defines the limits and the order of upgrades, which the leader, nodes and the command share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, Protocol

lazy from packaging.version import Version

BUNDLE_BYTES_MAX: Final = 1024**3
# The way back must be complete before the tasks of a stalled node move, after 20 s.
DEFAULT_READY_TIMEOUT_S: Final = 15.0
LEASE_EXTENSION_S: Final = 30.0  # for a restart that times out, and the way back
LOG_TAIL_CHARS_MAX: Final = 4_000
PROBLEM_CHARS_MAX: Final = 300
_BATCH_COUNT: Final = 10
_NAMES_SHOWN_MAX: Final = 10


class _Member(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def is_manager(self) -> bool: ...
    @property
    def is_leader(self) -> bool: ...


def choose_batch[MemberT: _Member](
    candidates: Sequence[MemberT], worker_count: int
) -> list[MemberT]:
    """Return the nodes that restart next: one manager, the leader last, or a tenth of the workers.

    Args:
        candidates: The nodes that still need the release.
    """
    ordered = sorted(candidates, key=lambda node: (not node.is_manager, node.is_leader, node.name))
    is_manager_left = bool(ordered) and ordered[0].is_manager
    return ordered[: 1 if is_manager_left else max(1, math.ceil(worker_count / _BATCH_COUNT))]


def parse_release(version: str) -> tuple[int, ...]:
    """Return the release numbers of a version of dray or etcd; none if it is not a version.

    "0.2.0.dev0+abc" is (0, 2, 0), so builds between two releases are equal.
    """
    try:
        return Version(version.partition("-")[0]).release  # etcd's suffixes are not PEP 440's
    except ValueError:
        return ()


def format_names(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the others."""
    others = len(names) - _NAMES_SHOWN_MAX
    return ", ".join(names[:_NAMES_SHOWN_MAX]) + (f" and {others} more" if others > 0 else "")
