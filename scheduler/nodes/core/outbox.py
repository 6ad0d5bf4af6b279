"""Queues the unsent messages of one node's stream, coalescing assignments.

The latest assignment wins: it replaces an unsent one. Service revisions are sent once per stream,
and again when one was changed in place; those that do not fit into a message together with the
assignment go ahead of it. A first assignment that the node already holds is only confirmed.

A configuration (of the node or its proxy), a request to resync, an order for an upgrade or a list
of released volumes replaces an unsent one; the number of all other messages is limited.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from dray.cluster.node_messages import (
    AssignmentPush,
    AssignmentUnchanged,
    Down,
    IngressConfig,
    NodeConfig,
    ReleaseVolumes,
    Resync,
    SpecPush,
    Welcome,
)
from dray.cluster.upgrades import UpgradeOrder
from dray.model import ServiceRevision, TaskSpecEntry
from dray.views import EntryConfig

UNSENT_MESSAGES_MAX: Final = 256  # a node that leaves more of them unread is disconnected
PUSH_SPECS_MAX: Final = 12  # of at most 256 KiB each: below the 4 MiB of a message

_SpecKey = tuple[str, str, ServiceRevision]  # plain, so that hashing it is cheap


class Outbox:
    """Unsent messages of one stream, in the order in which they are to be sent."""

    def __init__(self) -> None:
        """Start empty, for a new stream."""
        self._messages: deque[Down] = deque()
        self._unsent_assignment: AssignmentPush | None = None
        self._confirmation: AssignmentUnchanged | None = None  # is sent in its place
        self._sent_specs: dict[_SpecKey, TaskSpecEntry] = {}  # by this stream, still in use

    def __bool__(self) -> bool:
        """Return whether there is anything to send."""
        return bool(self._messages) or self._unsent_assignment is not None

    def put(self, message: Down) -> bool:
        """Add a message.

        Returns:
            False: there are `UNSENT_MESSAGES_MAX` already, since the node does not read.
        """
        if isinstance(
            message,
            NodeConfig | IngressConfig | EntryConfig | Resync | UpgradeOrder | ReleaseVolumes,
        ):
            self._messages = deque(
                queued for queued in self._messages if type(queued) is not type(message)
            )
        if len(self._messages) >= UNSENT_MESSAGES_MAX:
            return False
        if isinstance(message, Welcome):
            self._messages.appendleft(message)
        else:
            self._messages.append(message)
        return True

    def put_assignment(self, push: AssignmentPush) -> None:
        """Replace the unsent assignment. Its `specs` hold every revision that its tasks run."""
        self._unsent_assignment, self._confirmation = push, None

    def confirm_if_held(
        self, held_digest: bytes, compute_digest: Callable[[AssignmentPush], bytes]
    ) -> None:
        """Only confirm the unsent assignment, if it has the digest from the node's Hello.

        Call it before the first message is sent: afterwards the node may hold another one.
        """
        push = self._unsent_assignment
        if push is not None and held_digest and compute_digest(push) == held_digest:
            self._confirmation = AssignmentUnchanged(held_digest)

    def pop_next(self) -> Down | None:
        """Remove and return the next message, which counts as sent; None: there is none."""
        if self._messages:
            return self._messages.popleft()
        if self._unsent_assignment is None:
            return None
        assignment = self._unsent_assignment.assignment
        if (confirmation := self._confirmation) is not None:
            self._unsent_assignment = self._confirmation = None
            self._sent_specs = {_spec_key(spec): spec for spec in assignment.specs}
            return confirmation
        needed = {(t.slot.project, t.slot.service, t.service_revision) for t in assignment.tasks}
        missing = [
            spec
            for spec in assignment.specs
            if (key := _spec_key(spec)) in needed
            if (sent := self._sent_specs.get(key)) is not spec and sent != spec
        ]
        if len(missing) > PUSH_SPECS_MAX:
            ahead = tuple(missing[:PUSH_SPECS_MAX])
            self._sent_specs.update((_spec_key(spec), spec) for spec in ahead)
            return SpecPush(ahead)
        push = replace(
            self._unsent_assignment, assignment=replace(assignment, specs=tuple(missing))
        )
        self._unsent_assignment = None
        # The node forgets revisions that no task refers to, so they are forgotten here as well.
        carried = self._sent_specs | {_spec_key(spec): spec for spec in missing}
        self._sent_specs = {key: spec for key, spec in carried.items() if key in needed}
        return push


def _spec_key(spec: TaskSpecEntry) -> _SpecKey:
    return spec.service.project, spec.service.service, spec.service_revision
