"""Converts the diff between two versions of a project to the API's per-service changes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import islice
from typing import Final, TypeAlias

from dray.cluster.revisions import list_changed_files
from dray.compose.changes.diff import (
    CONTENT_PATH_PATTERN,
    Change,
    ServiceEffect,
    build_content_change,
    diff_projects,
)
from dray.model import ContentRef, ProjectSpec, ServiceRecord
from dray.scheduler.store.core.revisions import format_content_path
from dray.utils.text_pairs import omit_middle, shorten_pair
from dray.views import ChangeKind, SpecChange
from dray.views.text import RESTART_PATH

Effect: TypeAlias = tuple[ChangeKind, tuple[SpecChange, ...]]
"""What happens to a service, and why."""

_CHANGES_PER_SERVICE_MAX: Final = 100  # differences reported per service
_CHANGED_CONTENTS_MAX: Final = 20  # stored with a revision
# Of all long values of a write, so that its response fits a message. Beyond it, each gets a share.
_LONG_VALUES_CHARS_MAX: Final = 262_144
_VALUE_CHARS_MIN: Final = 256  # the smallest share
_CHANGE_KIND_BY_EFFECT: Final = {
    ServiceEffect.CREATED: ChangeKind.CREATED,
    ServiceEffect.REPLACED: ChangeKind.REPLACED,
    ServiceEffect.UPDATED: ChangeKind.UPDATED,
}


def service_changes(before: ProjectSpec | None, after: ProjectSpec) -> dict[str, Effect]:
    """Return what happens to each service of `after` that is new or different, and why, by name."""
    diffs = [d for d in diff_projects(before, after).services if d.effect in _CHANGE_KIND_BY_EFFECT]
    lengths = [
        len(value)
        for diff in diffs
        for change in diff.changes[:_CHANGES_PER_SERVICE_MAX]
        for value in (change.before, change.after, *change.masked)
        if len(value) > _VALUE_CHARS_MIN
    ]
    chars_max = _LONG_VALUES_CHARS_MAX
    if sum(lengths) > chars_max:
        chars_max = max(_VALUE_CHARS_MIN, chars_max // len(lengths))
    return {
        diff.service: (
            _CHANGE_KIND_BY_EFFECT[diff.effect],
            _spec_changes(diff.changes, diff.effect, chars_max),
        )
        for diff in diffs
    }


def describe_changed_files(
    before: Iterable[ContentRef], after: Iterable[ContentRef]
) -> tuple[SpecChange, ...]:
    """Return a change for each file that has another content."""
    return _describe_contents(map(format_content_path, list_changed_files(before, after)))


def add_file_changes(effect: Effect | None, files: tuple[SpecChange, ...]) -> Effect | None:
    """Return what happens to a service if these files change too; None: nothing."""
    if not files:
        return effect
    others = [replace(change, replaces_tasks=True) for change in effect[1]] if effect else []
    # Files may be many, and must not crowd out the other changes.
    shown = files[: max(1, _CHANGES_PER_SERVICE_MAX - len(others))]
    return ChangeKind.REPLACED, (*shown, *others)


def list_changed_contents(
    changes: Iterable[SpecChange], files: Iterable[ContentRef]
) -> tuple[str, ...]:
    """Return the paths of new contents; secrets come first, since no revision names them."""
    named = set(map(format_content_path, files))
    paths = (change.path for change in changes if CONTENT_PATH_PATTERN.fullmatch(change.path))
    return tuple(sorted(paths, key=named.__contains__)[:_CHANGED_CONTENTS_MAX])


def list_revision_changes(
    before: ServiceRecord, after: ServiceRecord, history: Iterable[ServiceRecord]
) -> tuple[SpecChange, ...]:
    """Return what differs between two of a service's revisions; `history` has those between."""
    specs = (ProjectSpec(after.project, (record.spec,)) for record in (before, after))
    _, changes = service_changes(*specs).get(after.spec.name, (None, ()))
    first, last = sorted((before.revision, after.revision))
    steps = [record for record in history if first < record.revision <= last]
    paths = {path for record in steps for path in record.changed_contents}
    if paths and not any(record.is_restart for record in steps):  # the contents raised the counter
        changes = tuple(change for change in changes if change.path != RESTART_PATH)
    # A file that was changed and then restored is no difference.
    paths -= {format_content_path(ref) for ref in {*before.files} & {*after.files} if ref.digest}
    paths |= set(map(format_content_path, list_changed_files(before.files, after.files)))
    return (*_describe_contents(sorted(paths)), *changes)[:_CHANGES_PER_SERVICE_MAX]


def _describe_contents(paths: Iterable[str]) -> tuple[SpecChange, ...]:
    return _spec_changes(map(build_content_change, paths), ServiceEffect.REPLACED)


def _spec_changes(
    changes: Iterable[Change], effect: ServiceEffect, chars_max: int = _VALUE_CHARS_MIN
) -> tuple[SpecChange, ...]:
    is_replaced = effect is ServiceEffect.REPLACED
    return tuple(
        SpecChange(
            _path_within_service(change.path),
            *_limit_pair((change.before, change.after), chars_max),
            is_replaced,
            *_limit_pair(change.masked, chars_max),
        )
        for change in islice(changes, _CHANGES_PER_SERVICE_MAX)
    )


def _limit_pair(values: tuple[str, str], chars_max: int) -> tuple[str, str]:
    """Keep two values whole if they fit, and otherwise the part in which they differ."""
    before, after = shorten_pair(*values) if max(map(len, values)) > chars_max else values
    return omit_middle(before, chars_max), omit_middle(after, chars_max)


def _path_within_service(path: str) -> str:
    """Return a path below its service: "services.web.image" is "image"."""
    section, _, rest = path.partition(".")
    return rest.partition(".")[2] if section == "services" else path
