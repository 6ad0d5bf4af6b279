"""Handles the mounted files that the revert of one service cannot bring back."""

from __future__ import annotations

from itertools import takewhile

from dray.cluster.revisions import build_rollback_spec
from dray.errors import FailedPrecondition
from dray.model import ServiceRecord
from dray.scheduler.state.core.lookup import revisions_of
from dray.scheduler.store.core.snapshot import Snapshot


def check_revertible(snapshot: Snapshot, newest: ServiceRecord, older: ServiceRecord) -> None:
    """Refuse a revert if the last change since `older` was only that of a mounted file.

    It would keep the file, and either change nothing or undo an unrelated earlier change.

    Raises:
        FailedPrecondition: It was.
    """

    def is_same(record: ServiceRecord) -> bool:
        return build_rollback_spec(record.spec, newest.spec) == newest.spec

    kept = (r for r in revisions_of(snapshot, newest) if r.revision >= older.revision)
    *since, first = kept if is_same(older) else [*takewhile(is_same, kept)] or [newest]
    if any(map(_has_new_file, since)):
        name = newest.project
        raise FailedPrecondition(
            f"revision {first.revision} of {name}/{newest.spec.name} differs only in the content "
            "of a mounted file, which belongs to the whole project",
            hint=f"`dray revert -p {name}` brings back the files from before the last `dray up`",
        )


def list_kept_file_warnings(snapshot: Snapshot, reverted: ServiceRecord) -> list[str]:
    """Warn if a service that was just reverted keeps a file that its older revision lacked."""
    skipped = (r for r in revisions_of(snapshot, reverted) if r.revision > reverted.reverted_from)
    if not reverted.reverted_from or not any(map(_has_new_file, skipped)):
        return []
    return [
        f"{reverted.project}/{reverted.spec.name} keeps the current content of its mounted files, "
        f"which has changed since revision {reverted.reverted_from}; restore the files, and run "
        "`dray up`"
    ]


def _has_new_file(record: ServiceRecord) -> bool:
    return any(path.startswith("configs.") for path in record.changed_contents)
