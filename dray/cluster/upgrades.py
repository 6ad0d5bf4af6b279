"""Defines the messages and limits of upgrades that the leader, nodes and the command share."""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

__all__ = [
    "BUNDLE_BYTES_MAX",
    "DEFAULT_READY_TIMEOUT_S",
    "LEASE_EXTENSION_S",
    "LOG_TAIL_CHARS_MAX",
    "PROBLEM_CHARS_MAX",
    "UPGRADE_WIRE_MINOR",
    "UpgradeOrder",
    "UpgradeReport",
    "UpgradeStep",
    "choose_batch",
    "format_names",
    "parse_release",
]

UPGRADE_WIRE_MINOR: Final = 13  # first `wire_minor` of nodes that upgrade themselves
BUNDLE_BYTES_MAX: Final = 1024**3
# The way back must be complete before the tasks of a stalled node move, after 20 s.
DEFAULT_READY_TIMEOUT_S: Final = 15.0
LEASE_EXTENSION_S: Final = 30.0  # for a restart that times out, and the way back
LOG_TAIL_CHARS_MAX: Final = 4_000
PROBLEM_CHARS_MAX: Final = 300
_BATCH_COUNT: Final = 10
_NAMES_SHOWN_MAX: Final = 10


class UpgradeStep(enum.Enum):
    """What a node does for an upgrade."""

    STAGE = 1
    """Fetch, verify, install and test the release."""
    SWITCH = 2
    """Restart the daemons with it, and go back if they do not become ready."""
    ETCD = 3
    """Restart etcd with another version."""


@dataclass(frozen=True, slots=True)
class UpgradeOrder:
    """One step of an upgrade for one node, which carries it out once.

    Attributes:
        upgrade_id: Id of the upgrade.
        step: The step.
        version: The release.
        sha256: Of its bundle for this node; empty: the release must be installed.
        size_bytes: Of that bundle.
        kept_version: A release that must not be pruned.
        timeout_s: How long a restarted node daemon may take to become ready.
        etcd_version: With `UpgradeStep.ETCD`: the version, "3.6.4".
    """

    upgrade_id: str
    step: UpgradeStep
    version: str
    sha256: str = ""
    size_bytes: int = 0
    kept_version: str = ""
    timeout_s: float = 0.0
    etcd_version: str = ""


@dataclass(frozen=True, slots=True)
class UpgradeReport:
    """A node's release, and what became of its last order.

    Attributes:
        release: The bundle that the host starts its daemons from; empty: none.
        order: None: it has had none.
        is_running: The step is in progress.
        problem: Why it has failed; empty: it has not.
        log_tail: The last log lines of what has failed.
        has_restarted: The node daemon has restarted since the step ended, but the host has not.
    """

    release: str = ""
    order: UpgradeOrder | None = None
    is_running: bool = False
    problem: str = ""
    log_tail: str = ""
    has_restarted: bool = False


class _Member(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def is_manager(self) -> bool: ...
    @property
    def is_leader(self) -> bool: ...


_MemberT = TypeVar("_MemberT", bound=_Member)


def choose_batch(candidates: Sequence[_MemberT], worker_count: int) -> list[_MemberT]:
    """Return the nodes that restart next: one manager, the leader last, or a tenth of the workers.

    Args:
        candidates: The nodes that still need the release.
        worker_count: The number of all workers.
    """
    ordered = sorted(candidates, key=lambda node: (not node.is_manager, node.is_leader, node.name))
    is_manager_left = bool(ordered) and ordered[0].is_manager
    return ordered[: 1 if is_manager_left else max(1, math.ceil(worker_count / _BATCH_COUNT))]


def parse_release(version: str) -> tuple[int, ...]:
    """Return the numbers that a version begins with: "0.2.0.dev0+abc" is (0, 2, 0)."""
    match = re.match(r"\d{1,9}(\.\d{1,9}){0,3}", version, re.ASCII)
    return tuple(map(int, match[0].split("."))) if match else ()


def format_names(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the others."""
    others = len(names) - _NAMES_SHOWN_MAX
    return ", ".join(names[:_NAMES_SHOWN_MAX]) + (f" and {others} more" if others > 0 else "")
