"""Detects an existing Docker volume whose driver or options differ from the requested ones.

The engine applies a volume's options only at creation, and afterwards returns the existing volume.
A node that created it before the options changed would keep using different data than all other
nodes.
"""

from __future__ import annotations

from typing import Final

from dray.model import keeps_data
from dray.node.runtime.interface import Refusal, Refused, Volume, VolumeRequest

__all__ = ["clash", "is_outdated"]

_LABEL_PREFIX: Final = "dray."  # prefix of the labels that identify a volume's owner


def is_outdated(found: Volume, wanted: VolumeRequest) -> bool:
    """Return whether a volume is to be recreated: its options have changed, and it has no data."""
    return _has_changed(found, wanted) and not keeps_data(found.driver, found.options)


def clash(found: Volume, wanted: VolumeRequest) -> Refused | None:
    """Return why an existing volume cannot satisfy a request, or None if it can."""
    if found.driver != wanted.driver:
        text = f"volume {found.name} exists with driver {found.driver}, not {wanted.driver}"
        return Refused(Refusal.NAME_TAKEN, text)
    if not _has_changed(found, wanted):
        return None
    text = (
        f"volume {found.name} exists on this node, with data and other options: name "
        f"another volume with `name:`, or run `docker volume rm {found.name}`"
    )
    return Refused(Refusal.NAME_TAKEN, text)


def _has_changed(found: Volume, wanted: VolumeRequest) -> bool:
    """Return whether a volume was created for the same Compose entry with other options.

    Volumes that users created themselves are left alone. Drivers that share volumes between engines
    do not report their options on every node.
    """
    ours, asked = (
        {label for label in labels if label[0].startswith(_LABEL_PREFIX)}
        for labels in (found.labels, wanted.labels)
    )
    has_known_options = found.driver == "local" or bool(found.options)
    made_with, made_for = (
        (found.driver, dict(found.options)),
        (wanted.driver, dict(wanted.driver_opts)),
    )
    return bool(ours) and ours == asked and has_known_options and made_with != made_for
