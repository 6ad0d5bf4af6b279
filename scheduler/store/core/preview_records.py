"""Defines the parts of a `SyncRecord` that concern previews."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PreviewOrigin:
    """What makes a sync a preview.

    Attributes:
        parent: The project of the sync that created it.
        label: The branch's name as a DNS label.
        is_removing: Nothing is deployed any more; the record is deleted after all else.
    """

    parent: str
    label: str
    is_removing: bool = False


@dataclass(frozen=True, slots=True)
class PreviewBranch:
    """A branch that may have a preview, with its newest commit and when that was first seen."""

    name: str
    commit: str
    changed_unix_s: float
