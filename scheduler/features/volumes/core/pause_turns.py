"""Lets the projects of a node pause one after the other for the leader's moves and conversions.

Projects that stop, copy and start at once compete for the same disks and processors, so each of
them is down several times as long. A turn only orders pauses, so a new leader may forget it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dray.names import NodeId
from dray.scheduler.features.volumes.core.handovers import list_absent_slots
from dray.scheduler.planning.replication.groups import VolumeGroup
from dray.scheduler.planning.replication.nodes import ReplicationView
from dray.views import TransferProgress

TURN_MAX_S: Final = 15.0  # a project that does not come back delays the next one for this long
WAIT_MAX_S: Final = 120.0  # then the remaining projects pause together, so that a drain ends
TURN_PROGRESS: Final = TransferProgress("waiting until another project is back")


@dataclass(frozen=True, slots=True)
class _Turn:
    project: str
    ends_by_s: float


class PauseTurns:
    """The project that paused last on each node."""

    def __init__(self) -> None:
        self._turns: dict[NodeId, _Turn] = {}

    def take(
        self,
        view: ReplicationView,
        groups: Sequence[VolumeGroup],
        group: VolumeGroup,
        now_s: float,
        waited_s: float,
    ) -> bool:
        """Return whether a group may stop its services now. A shutdown has no time for turns.

        Args:
            groups: All groups of the cluster.
            now_s: Monotonic time.
        """
        project, turn = group.key.project, self._turns.get(group.node_id)
        if turn is not None and now_s < turn.ends_by_s:
            if turn.project == project:
                return True
            may_wait = waited_s < WAIT_MAX_S and not view.is_shutting_down(group.node_id)
            if may_wait and _is_paused(view, [g for g in groups if g.key.project == turn.project]):
                return False
        self._turns[group.node_id] = _Turn(project, now_s + TURN_MAX_S)
        return True


def _is_paused(view: ReplicationView, groups: Sequence[VolumeGroup]) -> bool:
    is_busy = any(volume.pin.running_operation for group in groups for volume in group.volumes)
    return is_busy or bool(list_absent_slots(view, groups))
