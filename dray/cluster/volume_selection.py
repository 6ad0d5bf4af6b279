"""Decides which volumes `down --volumes` keeps: replaced data, and that of other services."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.model import ProjectSpec
from dray.names import job_of_run
from dray.views import ServiceSelection

# Only the suffix of its key marks a volume in which a node has set data aside.
_REPLACED_DATA_KEY: Final = re.compile(
    r".+\.(before-fork|before-revert|diverged|earlier|orphaned|unused|replaced-\w+)(-\d+)*"
)


def is_replaced_data(key: str) -> bool:
    """Return whether a volume's key is that of data which a node has set aside."""
    return _REPLACED_DATA_KEY.fullmatch(key) is not None


def list_unselected_volumes(
    spec: ProjectSpec, selection: ServiceSelection, stored: Collection[str], *, is_complete: bool
) -> tuple[str, ...]:
    """Return the keys of the volumes that may exist and stay; `db@`: the anonymous ones of db.

    Args:
        spec: The deployed project, with its services.
        stored: The keys of its volumes on the nodes.
        is_complete: Every node has reported its volumes.
    """
    keys = {volume.key for volume in spec.volumes if not (volume.external or volume.local)}
    owners = {key.service for key in map(parse_anonymous_key, stored) if key}
    if is_complete:
        keys.intersection_update(stored)
    else:
        owners |= {*selection.inactive_services, *(service.name for service in spec.services)}
    selected = set(selection.services)
    anonymous = {f"{name}@" for name in owners - selected if job_of_run(name) not in selected}
    return tuple(sorted(keys.difference(selection.volumes) | anonymous))
