"""Says what `docker compose` would call a replica's container or a project's file. Pure."""

from __future__ import annotations

import posixpath
from typing import Final

from dray.model import SlotKey

# By this, a node that has lost its records still knows a task's container after a renaming.
LABEL_CHOSEN_NAME: Final = "dray.container-name"


def format_compose_name(slot: SlotKey, container_name: str = "") -> str:
    """Return the service's `container_name` for its first replica, else a name like shop-db-1."""
    number = max(slot.slot, 1)
    return (number == 1 and container_name) or f"{slot.project}-{slot.service}-{number}"


def format_displaced_name(name: str, container_id: str) -> str:
    """Return the name that a stopped container of Compose gets when a task needs its own."""
    return f"{name}-before-dray-{container_id[:6]}"


def resolve_source_file(directory: str, name: str) -> str:
    """Return the path that Compose would show for one of the files of a `ProjectSource`."""
    return name if name == "-" else posixpath.normpath(posixpath.join(directory, name))
