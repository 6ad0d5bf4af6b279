"""Reports the problems of replicated volumes and automatic failover with their positions."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from dray.compose.checks.replication import (
    EVERY_WITHOUT_COPIES,
    find_service_problems,
    find_value_problems,
)
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import REPLICATION_KEYS, X_DRAY_KEY
from dray.model import ProjectSpec

__all__ = ["report_replication_on_mount", "report_replication_problems"]


def report_replication_problems(
    root: ConfigCursor, project: ProjectSpec, is_local_path: Callable[[str], bool]
) -> None:
    """Record the problems of `copies`, `every` and `volume_loss`.

    Bind mounts of local paths are left to the scheduler: `dray up` may replace them by copies.
    """
    state = root.state
    # After an invalid key the defaults were used, which would cause misleading conflicts.
    conflicts = (
        ()
        if state.load_errors
        else find_service_problems(project.volumes, project.services, is_local_path)
    )
    for path, message, hint in chain(find_value_problems(project), conflicts):
        root.child(*path).report_deploy_error(message, hint)
    for volume in project.volumes:
        every = root.child("volumes", volume.key, X_DRAY_KEY, "every")
        is_valid = every.path[:-1] not in state.error_paths_and_ancestors
        if volume.copies == 1 and every.is_set and is_valid:  # the default value, spelled out
            every.report_deploy_error(*EVERY_WITHOUT_COPIES)


def report_replication_on_mount(mount: ConfigCursor) -> bool:
    """Record `copies` and `every` on a mount as errors; return whether it has either."""
    cursors = (mount.child(X_DRAY_KEY, key_spec.name) for key_spec in REPLICATION_KEYS)
    misplaced = [cursor for cursor in cursors if cursor.is_set]
    for cursor in misplaced:
        kind, source = mount.child("type").as_str(), mount.child("source").as_str()
        if kind == "volume" and source:
            cursor.report_load_error(
                "is not for the mount of a named volume", f"put it under `volumes:`, in {source}"
            )
        else:
            what = "an anonymous volume" if kind == "volume" else f"a {kind} mount"
            cursor.report_load_error(
                f"cannot replicate {what}", "use a named volume, and set it under `volumes:`"
            )
    return bool(misplaced)
