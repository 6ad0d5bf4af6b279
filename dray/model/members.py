"""Defines the gossip membership states of a node and the results of probing it."""

from __future__ import annotations

import enum


class MemberState(enum.Enum):
    """The state of a member in the gossip protocol."""

    ALIVE = 1
    SUSPECT = 2
    STALLED = 3
    DEAD = 4
    LEFT = 5


class ReachKind(enum.Enum):
    """The result of probing a peer directly."""

    ANSWERED = 1
    SILENT = 2
    """Nothing came back."""
    REFUSED = 3
    """The peer's kernel refused the TCP connection: no process listens."""
    ACCEPTED = 4
    """The peer's kernel accepted the TCP connection, no user space answered."""
