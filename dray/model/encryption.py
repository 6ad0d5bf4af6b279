"""Defines the state of the encryption of container traffic between nodes."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

NO_KEY: Final = 0
"""The key number that stands for unencrypted traffic."""


class EncryptionPhase(enum.Enum):
    """The phases of a change of keys, in order. Each begins when all nodes have done the last."""

    STABLE = 1
    TESTING = 2
    """Nodes accept the next key too, and test it."""
    SWITCHING = 3
    """Nodes send with the next key, and still accept the old one."""
    CLOSING = 4
    """Nodes stop accepting the old key; `key_number` is the new one."""


@dataclass(frozen=True, slots=True)
class NetworkEncryption:
    """Which WireGuard keys the nodes use. Each node makes its own key pair for a key number.

    Attributes:
        step: Raised whenever the nodes must act; they report it when they have.
        phase: How far a change has come.
        key_number: The key in force, or `NO_KEY`.
        next_key_number: What replaces it; equal to it unless TESTING or SWITCHING.
        step_unix_s: When the step began.
        key_unix_s: When the key came into force.
        is_forced: The change does not wait for disconnected nodes.
        waiting: What a slow step waits for; empty: nothing yet.
        failure: Why the last change was abandoned; empty: it was not.
        plain_zones: Zones inside which traffic is plain text while `key_number` is in force.
        next_plain_zones: Like `plain_zones`, but for `next_key_number`.
    """

    step: int = 0
    phase: EncryptionPhase = EncryptionPhase.STABLE
    key_number: int = NO_KEY
    next_key_number: int = NO_KEY
    step_unix_s: float = 0.0
    key_unix_s: float = 0.0
    is_forced: bool = False
    waiting: str = ""
    failure: str = ""
    plain_zones: tuple[str, ...] = ()
    next_plain_zones: tuple[str, ...] = ()

    @property
    def sending_key_number(self) -> int:
        """The key that nodes send with."""
        return self.next_key_number if self.phase is EncryptionPhase.SWITCHING else self.key_number

    @property
    def sending_plain_zones(self) -> tuple[str, ...]:
        """The zones inside which nodes send plain text."""
        is_switching = self.phase is EncryptionPhase.SWITCHING
        return self.next_plain_zones if is_switching else self.plain_zones

    @property
    def accepted_plain_zones(self) -> tuple[str, ...]:
        """The zones inside which nodes accept plain text."""
        return tuple(sorted({*self.plain_zones, *self.next_plain_zones}))

    @property
    def is_enforced(self) -> bool:
        """Whether traffic is encrypted, except in plain zones, and stays so after a change."""
        return NO_KEY not in (self.key_number, self.next_key_number)
