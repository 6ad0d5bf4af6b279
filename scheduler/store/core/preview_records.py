"""Defines the parts of a `SyncRecord` that concern previews."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

PREVIEW_LABEL: Final = ("dray.preview", "true")
"""Marks the project that a preview has deployed; an older leader lets users take over its name."""


@dataclass(frozen=True, slots=True)
class PreviewOrigin:
    """What makes a sync a preview.

    Attributes:
        parent: The project of the sync that created it.
        label: The branch's name as a DNS label.
        is_removing: Nothing is deployed any more; the record is deleted after all else.
        hosts: The host names that it has had, whose certificates go with it; at most 100.
    """

    parent: str
    label: str
    is_removing: bool = False
    hosts: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PreviewBranch:
    """A branch that may have a preview, with its newest commit and when that was first seen."""

    name: str
    commit: str
    changed_unix_s: float
