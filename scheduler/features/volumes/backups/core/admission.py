"""Decides which scheduled runs may start, so that no project's slow run stops the others."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from dray.names import NodeId

__all__ = ["RunSlot", "is_slow", "may_start"]

RUNS_PER_NODE_MAX: Final = 1
RUNS_PER_TARGET_MAX: Final = 4
SLOW_AFTER_S: Final = 30.0  # then a run counts against the limits above only for its own project
ALL_RUNS_PER_NODE_MAX: Final = 16  # with slow ones; each has a restic process and a relay


@dataclass(frozen=True, slots=True)
class RunSlot:
    """The resources of a scheduled run.

    Attributes:
        project: Its project; empty: it saves the cluster's state.
        target: Its backup target.
        node_id: The node of its volume; None: it saves the cluster's state.
        age_s: How long it has run.
    """

    project: str
    target: str
    node_id: NodeId | None
    age_s: float = 0.0


def is_slow(run: RunSlot) -> bool:
    """Return whether a run has lasted so long that other projects no longer wait for it."""
    return run.age_s >= SLOW_AFTER_S


def may_start(run: RunSlot, running: Collection[RunSlot]) -> bool:
    """Return whether a run's node and target have capacity for it."""
    counted = [other for other in running if other.project == run.project or not is_slow(other)]
    return (
        sum(other.node_id == run.node_id for other in counted) < RUNS_PER_NODE_MAX
        and sum(other.target == run.target for other in counted) < RUNS_PER_TARGET_MAX
        and sum(other.node_id == run.node_id for other in running) < ALL_RUNS_PER_NODE_MAX
    )
