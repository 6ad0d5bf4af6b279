"""Adds labels to existing volumes, which Docker cannot do. Pure.

They are stored on an empty companion volume, `NAME.dray-labels`. Callers of the runtime see the
volume with these labels, and never the companion.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.node.runtime.docker.core.answers import EngineJson

__all__ = ["label_volume_name", "labelled_volume_name", "merge_companion_labels"]

_COMPANION_SUFFIX: Final = ".dray-labels"


def label_volume_name(name: str) -> str:
    """Return the name of the volume that stores the labels added to this one."""
    return name + _COMPANION_SUFFIX


def labelled_volume_name(name: str) -> str:
    """Return the name of the volume whose companion this is; empty: it is no companion."""
    return name.removesuffix(_COMPANION_SUFFIX) if name.endswith(_COMPANION_SUFFIX) else ""


def merge_companion_labels(volumes: Iterable[EngineJson]) -> list[EngineJson]:
    """Return the entries of a volume list with the labels of their companions, without those."""
    labels = {volume["Name"]: (volume, volume.get("Labels") or {}) for volume in volumes}
    return [
        {**volume, "Labels": own | labels.get(label_volume_name(name), (None, {}))[1]}
        for name, (volume, own) in labels.items()
        if not labelled_volume_name(name)
    ]
