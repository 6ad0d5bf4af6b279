"""Formats the releases of a project."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dray.cli.views.tables import Table
from dray.cli.views.tasks import commit_to_json
from dray.cli.views.text import format_age, format_timestamp
from dray.views import Release, ReleaseState
from dray.views.text import enum_name, format_commit, join_truncated

_NAMES_SHOWN_MAX = 5


@dataclass(frozen=True, slots=True)
class ReleasesView:
    """The kept releases of a project, newest first; `now_s` is the wall clock."""

    project: str
    releases: Sequence[Release]
    now_s: float

    def table(self) -> Table:
        """Return one row per release."""
        return Table(
            ("RELEASE", "STATE", "AGE", "BY", "COMMIT", "CHANGES"),
            tuple(
                (
                    str(release.number),
                    enum_name(release.state),
                    format_age(release.created_unix_s, self.now_s),
                    release.by,
                    format_commit(release.commit, with_subject=True),
                    _describe_changes(release),
                )
                for release in self.releases
            ),
            has_notes_column=True,
            failing_cells=frozenset(
                (row, "STATE")
                for row, release in enumerate(self.releases)
                if release.state is ReleaseState.FAILED
            ),
            empty_text="no releases",
        )

    def to_json(self) -> object:
        """Return one object per release."""
        return [
            {
                "project": self.project,
                "release": release.number,
                "state": enum_name(release.state),
                "created": format_timestamp(release.created_unix_s),
                "by": release.by,
                "commit": commit_to_json(release.commit),
                "reverted_from": release.reverted_from,
                "changes": list(release.changes),
                "failed_services": list(release.failed_services),
            }
            for release in self.releases
        ]


def _describe_changes(release: Release) -> str:
    parts = [f"reverted to {release.reverted_from}"] if release.reverted_from else []
    parts.append(", ".join(release.changes))
    if release.failed_services:
        parts.append(f"failed: {join_truncated(release.failed_services, _NAMES_SHOWN_MAX)}")
    return "; ".join(filter(None, parts))
