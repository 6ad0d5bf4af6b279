"""Converts the diff between two versions of a project to the API's per-service changes."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from dray.compose.changes.diff import Change, ServiceEffect, diff_projects
from dray.model import ProjectSpec
from dray.views import ChangeKind, SpecChange

_CHANGES_PER_SERVICE_MAX: Final = 100  # differences reported per service
_CHANGE_KIND_BY_EFFECT: Final = {
    ServiceEffect.CREATED: ChangeKind.CREATED,
    ServiceEffect.REPLACED: ChangeKind.REPLACED,
    ServiceEffect.UPDATED: ChangeKind.UPDATED,
}


def service_changes(
    before: ProjectSpec | None, after: ProjectSpec
) -> dict[str, tuple[ChangeKind, tuple[SpecChange, ...]]]:
    """Return what happens to each service of `after` that is new or different, and why, by name."""
    return {
        diff.service: (
            _CHANGE_KIND_BY_EFFECT[diff.effect],
            _spec_changes(diff.changes, diff.effect),
        )
        for diff in diff_projects(before, after).services
        if diff.effect in _CHANGE_KIND_BY_EFFECT
    }


def _spec_changes(changes: Iterable[Change], effect: ServiceEffect) -> tuple[SpecChange, ...]:
    is_replaced = effect is ServiceEffect.REPLACED
    return tuple(
        SpecChange(
            _path_within_service(change.path),
            change.before,
            change.after,
            is_replaced,
            *change.masked,
        )
        for change in islice(changes, _CHANGES_PER_SERVICE_MAX)
    )


def _path_within_service(path: str) -> str:
    """Return a path below its service: "services.web.image" is "image"."""
    section, _, rest = path.partition(".")
    return rest.partition(".")[2] if section == "services" else path
