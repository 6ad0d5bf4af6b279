"""Reads and writes the records of writable copies and of unfinished changes. Functions block."""

from __future__ import annotations

import contextlib
import enum
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from dray.errors import FailedPrecondition
from dray.node.volumes.pool import btrfs
from dray.node.volumes.pool.pool import Pool
from dray.utils import strict_path
from dray.utils.atomic_files import write_file


@dataclass(frozen=True, slots=True)
class Owner:
    """Whose a writable copy is; `lineage` is that of the CLONE that made it, if one did."""

    project: str = ""
    key: str = ""
    lineage: str = ""


class ChangeKind(enum.StrEnum):
    """What an unfinished change does, and how far it is."""

    REPLACE = "replace"
    """Keeps or discards the old subvolume, if any, and puts the incoming one in place, if any."""
    REMOVE = "remove"
    """Discards the subvolume and the snapshots."""
    COPY_IN = "copy-in"
    """Copies a plain volume into the pool. It is undone after an interruption."""
    MOVE_IN = "move-in"
    """Replaces the plain volume by its complete copy."""
    MOVE_OUT = "move-out"
    """Replaces the pooled volume by a plain copy."""


@dataclass(frozen=True, slots=True)
class Change:
    """A change of a volume in several steps. It is recorded before the first.

    Attributes:
        kind: What it does.
        labels: Those of the Docker volume at the end; empty: there is none then.
        lineage: That of the incoming subvolume.
        old_uuid: The subvolume that is replaced; empty: none.
        kept_name: The volume that it becomes; empty: it is discarded.
        kept_labels: The labels of that volume.
        equal_ids: It is discarded anyway if it equals one of these snapshots.
        plain_directory: Of the plain volume that is moved in, or of the copy that is moved out.
        plain_inode: Of that copy, once it is complete.
    """

    kind: ChangeKind
    name: str
    labels: dict[str, str] = field(default_factory=dict)
    lineage: str = ""
    old_uuid: str = ""
    kept_name: str = ""
    kept_labels: dict[str, str] = field(default_factory=dict)
    equal_ids: list[str] = field(default_factory=list)
    plain_directory: str = ""
    plain_inode: int = 0


def read_owner(pool: Pool, name: str) -> Owner | None:
    """Return the owner of a volume's writable copy; None: there is no copy."""
    if not strict_path.exists(pool.get_subvolume(name)):
        return None
    path = pool.root / "owners" / name
    with contextlib.suppress(FileNotFoundError), _explain_damage(path):
        return Owner(**json.loads(path.read_bytes()))
    return Owner()


@contextlib.contextmanager
def _explain_damage(path: Path) -> Iterator[None]:
    """Fail for this volume alone. No guess is safe: the record decides which data is kept."""
    try:
        yield
    except (ValueError, KeyError, TypeError) as error:
        raise FailedPrecondition(
            f"the record {path} is damaged",
            hint="check the node's disk; the volume's data is left as it is",
        ) from error


def read_settled_owner(pool: Pool, name: str) -> Owner | None:
    """Like `read_owner`, but None during a change: its Docker volume may be another one then."""
    return None if name in list_changes(pool) else read_owner(pool, name)


def write_owner(pool: Pool, name: str, owner: Owner) -> None:
    """Record the owner of a writable copy, before that is put in place."""
    write_file(pool.root / "owners" / name, json.dumps(asdict(owner)).encode())


def remove_owner(pool: Pool, name: str) -> None:
    """Remove the record of a writable copy that has gone."""
    (pool.root / "owners" / name).unlink(missing_ok=True)


def list_changes(pool: Pool) -> list[str]:
    """Return the volumes with unfinished changes."""
    with contextlib.suppress(FileNotFoundError):
        return [name for name in os.listdir(_get_directory(pool)) if not name.startswith(".")]
    return []


def read_change(pool: Pool, name: str) -> Change | None:
    """Return the unfinished change of a volume."""
    path = _get_directory(pool) / name
    with contextlib.suppress(FileNotFoundError), _explain_damage(path):
        fields = json.loads(path.read_bytes())
        return Change(**fields | {"kind": ChangeKind(fields["kind"])})
    return None


def write_change(pool: Pool, change: Change) -> None:
    """Record a change durably."""
    directory = _get_directory(pool)
    if not strict_path.exists(directory):
        directory.mkdir(0o700, parents=True, exist_ok=True)
        btrfs.sync_directory(pool.directory)
        btrfs.sync_directory(pool.directory.parent)
    write_file(directory / change.name, json.dumps(asdict(change)).encode())


def remove_change(pool: Pool, name: str) -> None:
    """Record durably that a change is finished or undone."""
    (_get_directory(pool) / name).unlink(missing_ok=True)
    btrfs.sync_directory(_get_directory(pool))


def _get_directory(pool: Pool) -> Path:
    """Return a directory outside of the pool: no task may start on a half-converted volume."""
    return pool.directory / "changes"
