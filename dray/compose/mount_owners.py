"""Finds the parts of a service that have `volumes` of their own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from dray.compose.types import KeyPath


def list_mount_owners(service: Mapping[str, Any]) -> Iterator[tuple[KeyPath, Any]]:
    """Yield a service and its `pre_start` steps, each with its path below the service."""
    yield (), service
    steps = service.get("pre_start")
    for index, step in enumerate(steps if isinstance(steps, list | tuple) else ()):
        if isinstance(step, Mapping):
            yield ("pre_start", index), step


def list_mounts(service: Mapping[str, Any]) -> list[Any]:
    """Return the entries of `volumes` of a service and of its `pre_start` steps."""
    return [
        mount for _, owner in list_mount_owners(service) for mount in owner.get("volumes") or ()
    ]
