"""The key of an anonymous volume, which says whose data it holds and where it is mounted.

Nodes report it in place of the key under `volumes:`, which never contains an `@`.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import Final

TASK_ID_PREFIX_LENGTH: Final = 6  # characters; enough to tell the volumes of one slot apart
_KEY_PATTERN: Final = re.compile(r"([^@/]+)\.([0-9]+)\.([^.@]+)@(/.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class AnonymousVolumeKey:
    """Written as `db.1.x7k2mq@/var/lib/postgresql/data`.

    Attributes:
        service: Name of the service.
        slot: Number of the slot.
        task_id_prefix: Start of the id of the first task that used the volume.
    """

    service: str
    slot: int
    task_id_prefix: str
    container_path: str

    def __str__(self) -> str:
        """Return the key as it is stored and shown."""
        return f"{self.service}.{self.slot}.{self.task_id_prefix}@{self.container_path}"


def parse_anonymous_key(key: str) -> AnonymousVolumeKey | None:
    """Return the parts of a volume's key; None: it is not that of an anonymous volume."""
    match = _KEY_PATTERN.fullmatch(key)
    return AnonymousVolumeKey(match[1], int(match[2]), match[3], match[4]) if match else None


def make_anonymous_name(project: str, service: str, slot: int, seed: str) -> str:
    """Return Docker's name for a new anonymous volume; the same seed gives the same name."""
    digest = hashlib.sha256(seed.encode()).hexdigest()[:12]
    return f"{project}_{service}.{slot}_anonymous-{digest}"


def is_generated_name(name: str) -> bool:
    """Return whether a volume has a name that Docker gives to anonymous ones."""
    return len(name) == 64 and not name.strip("0123456789abcdef")
