"""Detects an existing Docker volume whose driver or options differ from the requested ones.

The engine applies a volume's options only at creation, and afterwards returns the existing volume.
A node that created it before the options changed would keep using different data than all other
nodes.
"""

from __future__ import annotations

from typing import Final

from dray.model import keeps_data
from dray.node.runtime.interface import RefusalKind, Refused, Volume, VolumeRequest

__all__ = ["find_volume_conflict", "needs_recreation"]

_LABEL_PREFIX: Final = "dray."  # prefix of the labels that identify a volume's owner


def needs_recreation(existing: Volume, request: VolumeRequest) -> bool:
    """Return whether a volume is to be recreated: its options have changed, and it has no data."""
    return _have_options_changed(existing, request) and not keeps_data(
        existing.driver, existing.options
    )


def find_volume_conflict(existing: Volume, request: VolumeRequest) -> Refused | None:
    """Return why an existing volume cannot satisfy a request, or None if it can."""
    if existing.driver != request.driver:
        text = f"volume {existing.name} exists with driver {existing.driver}, not {request.driver}"
        return Refused(RefusalKind.NAME_TAKEN, text)
    if not _have_options_changed(existing, request):
        return None
    text = (
        f"volume {existing.name} exists on this node, with data and other options: name "
        f"another volume with `name:`, or remove it with `dray volume rm`"
    )
    return Refused(RefusalKind.NAME_TAKEN, text)


def _have_options_changed(existing: Volume, request: VolumeRequest) -> bool:
    """Return whether a volume was created for the same Compose entry with other options.

    Volumes that users created themselves are left alone. Drivers that share volumes between engines
    do not report their options on every node.
    """
    existing_labels, requested_labels = (
        {label for label in labels if label[0].startswith(_LABEL_PREFIX)}
        for labels in (existing.labels, request.labels)
    )
    has_known_options = existing.driver == "local" or bool(existing.options)
    existing_options, requested_options = (
        (existing.driver, dict(existing.options)),
        (request.driver, dict(request.driver_opts)),
    )
    return (
        bool(existing_labels)
        and existing_labels == requested_labels
        and has_known_options
        and existing_options != requested_options
    )
