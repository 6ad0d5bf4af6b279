"""Names the changes by others that a deployment overwrites. Of two deployments, the later wins."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dray.compose.changes.diff import CONTENT_PATH_PATTERN
from dray.model import ServiceKey
from dray.scheduler.features.projects.pipeline.core.notes import hide_values
from dray.scheduler.state.core.changes import list_revision_changes
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ChangeKind, ServiceChange
from dray.views.text import RESTART_PATH, change_lines

_SERVICES_SHOWN_MAX: Final = 50  # nobody reads more


def list_overwritten_changes(
    before: Snapshot,
    project: str,
    changes: Sequence[ServiceChange],
    read_unix_s: float,
    *,
    is_confidential: bool,
) -> Iterator[str]:
    """Yield a warning for each replaced revision that was stored after the files were read."""
    replaced = (
        before.services.get(ServiceKey(project, change.service))
        for change in changes
        if change.kind in (ChangeKind.REPLACED, ChangeKind.UPDATED)
    )
    recent = [record for record in replaced if record and record.created_unix_s > read_unix_s]
    for record in recent[:_SERVICES_SHOWN_MAX]:
        history = revisions_of(before, record)
        differences = tuple(
            difference
            for older in history[1:2]
            for difference in list_revision_changes(older, record, history)
            # A deployment keeps a value that `dray secrets set` has stored.
            if difference.path != RESTART_PATH
            and not CONTENT_PATH_PATTERN.fullmatch(difference.path)
        )
        change = ServiceChange(record.spec.name, ChangeKind.UPDATED, changes=differences)
        lines = change_lines(project, [hide_values(change) if is_confidential else change])
        lines[0] = (
            f"{project}/{record.spec.name} had been changed by somebody else since this file was "
            "read; this file overwrites that:"
        )
        yield "\n".join(lines)
