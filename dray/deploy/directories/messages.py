"""Words what a deployment changes in the volumes of local directories, and what it leaves."""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from dray.cluster.directories import RECOVERY_DAYS, EntryKind
from dray.deploy.directories.versions import Shipment
from dray.errors import FailedPrecondition
from dray.views import DirectoryFiles, DirectoryReport
from dray.views.text import join_truncated
from dray.volume_archive.entries import display_path

_DIFFERING_REASON: Final = " as in the cluster; `dray up --overwrite PATH` sends your version"
_PATHS_SHOWN_MAX: Final = 10
_DRY_RUN_PATHS_SHOWN_MAX: Final = 100  # as many as a node reports


def describe_new_volume(shipment: Shipment, *, is_dry_run: bool) -> Iterator[str]:
    """Yield the lines about a volume that does not exist yet."""
    manifest = shipment.version.manifest
    if manifest.is_baseline:
        return
    yield from (f"warning: {text}" for text in shipment.first_warnings)
    paths = [entry.path for entry in manifest.entries if entry.kind is not EntryKind.DIRECTORY]
    if is_dry_run and paths:
        shown = tuple(display_path(path)[1:] for path in paths[:_PATHS_SHOWN_MAX])
        names = _join(shipment, DirectoryFiles(shown, len(paths)), _PATHS_SHOWN_MAX)
        yield f"note: would add {names}"


def describe_update(
    shipment: Shipment, report: DirectoryReport, *, is_dry_run: bool
) -> Iterator[str]:
    """Yield the lines about one copy of a volume; each begins with "note:" or "warning:"."""
    label, node = shipment.label, report.node
    shown_max = _DRY_RUN_PATHS_SHOWN_MAX if is_dry_run else _PATHS_SHOWN_MAX
    if report.problem and shipment.is_changed:
        yield (
            f"warning: {label} is not updated on {node} before a container starts there: "
            f"{report.problem}"
        )
    kept = DirectoryFiles(report.kept, len(report.kept))
    for files, planned, done, reason in (
        (report.added, "add", "added", ""),
        (report.replaced, "replace", "replaced", ""),
        (report.removed, "remove", "removed", ""),
        (report.adjusted, "set the owner or mode of", "set the owner or mode of", ""),
        (kept, "keep", "kept", ", which this checkout does not have"),
        (report.differing, "leave", "left", _DIFFERING_REASON),
    ):
        if files and files.count:
            verb = f"would {planned}" if is_dry_run else done
            yield f"note: on {node}, {verb} {_join(shipment, files, shown_max)}{reason}"
    if not is_dry_run and any(files and files.count for files in (report.replaced, report.removed)):
        yield (
            f"note: {node} keeps the earlier files for {RECOVERY_DAYS} days, in "
            f"{report.recovery_path}"
        )


def build_conflict_error(
    project: str, conflicts: Sequence[tuple[Shipment, str]], outcome: str
) -> FailedPrecondition:
    """Return the error for files that dray may not replace, with the commands that decide."""
    names = list(dict.fromkeys(_name_file(*conflict) for conflict in conflicts))
    shipment, path = conflicts[0]
    assert shipment.volume is not None
    here, there = shlex.quote(names[0]), shlex.quote(f"{project}/{shipment.volume.key}:/{path}")
    # `--overwrite` replaces no database and no directory, and empties no file.
    flags = " ".join(f"--overwrite {shlex.quote(name)}" for name in names[:_PATHS_SHOWN_MAX])
    is_allowed = any(f"{path}/".startswith(f"{item}/") or not item for item in shipment.overwrite)
    command = f"dray volume cp {here} {there}" if is_allowed else f"dray up {flags}"
    return FailedPrecondition(
        "the cluster has another version, which a container may have written, of "
        f"{join_truncated(names, _PATHS_SHOWN_MAX)}; {outcome}",
        hint=f"in the project's directory, `{command}` replaces it with yours, and "
        f"`dray volume cp {there} {here}` replaces yours",
    )


def _join(shipment: Shipment, files: DirectoryFiles, shown_max: int) -> str:
    names = [_name_file(shipment, path) for path in files.paths[:shown_max]]
    others = files.count - len(names)
    return ", ".join(names) + (f" and {others} more" if others else "")


def _name_file(shipment: Shipment, path: str) -> str:
    is_file = shipment.volume and shipment.volume.local and shipment.volume.local.is_file
    return shipment.label if is_file else posixpath.join(shipment.label, path)
