"""Formats the syncs of projects: their branches, commits, states and drift."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.views import BuildState
from dray.views.text import enum_name

if TYPE_CHECKING:
    from dray.views import Sync, SyncBuild


def format_state(sync: Sync) -> str:
    """Return the state of a sync in words."""
    return sync.state.name.lower().replace("_", " ")


def _describe_running_build(sync: Sync) -> tuple[str, ...]:
    if (build := sync.build) is None or build.state is not BuildState.RUNNING:
        return ()
    return (f"building {', '.join(build.services)} of {build.commit[:8]} on {build.node}",)


def _build_to_json(build: SyncBuild) -> object:
    return {
        "commit": build.commit,
        "state": enum_name(build.state),
        "services": list(build.services),
        "node": build.node,
        "started": format_timestamp(build.started_unix_s),
        "finished": format_timestamp(build.finished_unix_s),
    }


@dataclass(frozen=True, slots=True)
class SyncsView:
    """Syncs by project; `now_s` is the wall clock."""

    syncs: Sequence[Sync]
    now_s: float

    def table(self) -> Table:
        """Return one row per sync."""
        return Table(
            ("PROJECT", "REPOSITORY", "BRANCH", "USER", "COMMIT", "DEPLOYED", "STATE", "NOTE"),
            tuple(
                (
                    sync.project,
                    sync.spec.url,
                    sync.spec.branch,
                    sync.user,
                    sync.commit[:8],
                    format_age(sync.deployed_unix_s, self.now_s),
                    format_state(sync),
                    "; ".join(
                        (
                            *_describe_running_build(sync),
                            *sync.urls,
                            *sync.problems,
                            *sync.drift,
                            *sync.warnings,
                        )
                    ),
                )
                for sync in self.syncs
            ),
            has_notes_column=True,
            optional_columns=("USER", "REPOSITORY"),
        )

    def to_json(self) -> object:
        """Return one object per sync."""
        return [
            {
                "project": sync.project,
                "url": sync.spec.url,
                "branch": sync.spec.branch,
                "files": list(sync.spec.files),
                "env_files": list(sync.spec.env_files),
                "profiles": list(sync.spec.profiles),
                "interval_s": sync.spec.interval_s,
                "remove_orphans": sync.spec.remove_orphans,
                "previews": list(sync.spec.previews),
                "preview_env_files": list(sync.spec.preview_env_files),
                "previews_max": sync.spec.previews_max,
                "preview_of": sync.preview_of,
                "urls": list(sync.urls),
                "user": sync.user,
                "webhook_url": sync.webhook_url,
                "state": enum_name(sync.state),
                "commit": sync.commit,
                "head_commit": sync.head_commit,
                "deployed": format_timestamp(sync.deployed_unix_s),
                "build": sync.build and _build_to_json(sync.build),
                "problems": list(sync.problems),
                "drift": list(sync.drift),
                "warnings": list(sync.warnings),
            }
            for sync in self.syncs
        ]
