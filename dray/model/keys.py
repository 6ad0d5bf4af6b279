"""Defines what identifies a service, a slot, a revision and a leader's term.

Almost every response has one of them, so this module holds nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NewType

StoreRevision = NewType("StoreRevision", int)
"""etcd's revision of the whole store; only grows within one generation.

Never confused with a service revision.
"""

ServiceRevision = NewType("ServiceRevision", int)
"""Number of an accepted change of a service, from 1."""


@dataclass(frozen=True, slots=True, order=True)
class Epoch:
    """The leader's term, ordered as a pair.

    A restore from backup raises the generation, an election the other part.

    Attributes:
        generation: How often the cluster was restored from a backup, from 1.
        create_revision: Store revision at which the leader key was created.
    """

    generation: int
    create_revision: int


NO_EPOCH: Final = Epoch(0, 0)
"""Below every real term."""


@dataclass(frozen=True, slots=True, order=True)
class ServiceKey:
    """A service in the cluster: project and name."""

    project: str
    service: str


@dataclass(frozen=True, slots=True, order=True)
class SlotKey:
    """Identifies one replica of a service by its number.

    Attributes:
        project: Project.
        service: Service.
        slot: Number from 1. A global service has one slot a node, numbered by the leader and kept
            while the node exists.
    """

    project: str
    service: str
    slot: int

    @property
    def service_key(self) -> ServiceKey:
        """The service that the slot belongs to."""
        return ServiceKey(self.project, self.service)
