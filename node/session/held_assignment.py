"""Describes the node's current assignment, so that a leader need not send it again."""

from __future__ import annotations

from dray.cluster.node_messages import AssignmentPush, AssignmentUnchanged
from dray.convert.node_messages import digest_assignment
from dray.errors import PeerMisbehaved
from dray.node.agent.core.assignment import AssignedTasks


class HeldAssignment:
    """Computes the digest once for each assignment, however often the node tries to connect."""

    def __init__(self) -> None:
        """Start without an assignment."""
        self._assigned: AssignedTasks | None = None
        self._digest = b""

    def compute_digest(self, assigned: AssignedTasks | None) -> bytes:
        """Return the digest for a Hello; empty without an assignment."""
        if assigned is not self._assigned:
            self._digest = b"" if assigned is None else digest_assignment(_to_push(assigned))
            self._assigned = assigned
        return self._digest

    def expand(
        self, message: AssignmentUnchanged, assigned: AssignedTasks | None
    ) -> AssignmentPush:
        """Return the message that the leader would otherwise have sent.

        Raises:
            PeerMisbehaved: The node holds another assignment; a new stream brings the right one.
        """
        if assigned is None or message.digest != self.compute_digest(assigned):
            raise PeerMisbehaved("it confirmed an assignment that this node lacks", retryable=True)
        return _to_push(assigned)


def _to_push(assigned: AssignedTasks) -> AssignmentPush:
    return AssignmentPush(assigned.assignment, tuple(assigned.projects.values()))
