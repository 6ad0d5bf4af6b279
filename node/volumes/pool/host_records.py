"""Stores which paths of this server are, or were, the data of volumes. Functions block."""

from __future__ import annotations

import hashlib
import json
import posixpath
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger
from dray.names import check_project_name
from dray.node import older_data
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

DIRECTORIES_DIRECTORY: Final = "directories"  # in the data directory


@dataclass(frozen=True, slots=True)
class HostPathRecord:
    """A directory or file of this server that became a volume.

    Attributes:
        key: The volume's key in its project, such as "./data".
        volume: Docker's name of the volume.
        path: The path as the project names it.
        real_path: The same without symbolic links.
        left_unix_s: When the server's own files at the path stopped being the data; 0: they are.
        is_removed: The volume was removed here. Only the leader knows whether its data has moved.
        is_retired: The current data is on another node.
        was_outdated: The path was left to users, who may have edited it, and not mounted since.
        was_frozen: An earlier release left it so without a note: users may take it for the data.
        unmerged_path: Where files were set aside that were written while the path was not live.
    """

    project: str
    key: str
    volume: str
    path: str
    real_path: str
    is_file: bool = False
    left_unix_s: float = 0.0
    is_removed: bool = False
    is_retired: bool = False
    was_outdated: bool = False
    was_frozen: bool = False
    unmerged_path: str = ""

    @property
    def should_be_live(self) -> bool:
        """Whether this node has the current data, as far as it knows."""
        return not (self.is_removed or self.is_retired)

    @property
    def has_compose_files(self) -> bool:
        """Whether it is the project directory, or one above that."""
        return set(posixpath.normpath(self.key).split("/")) <= {".", ".."}


def read_records(root: Path, log: Logger) -> dict[str, HostPathRecord]:
    """Return all readable records by the volume's name."""
    records, known = {}, {field.name for field in fields(HostPathRecord)}
    for path in strict_path.glob(root, "*/adopted/*.json"):
        with log_failure(log, "record of a directory not read", OSError, ValueError, TypeError):
            stored = dict(json.loads(path.read_bytes()))
            record = HostPathRecord(**{name: stored[name] for name in known & stored.keys()})
            records[record.volume] = record
    return records


def write_record(root: Path, record: HostPathRecord) -> None:
    """Store a record durably."""
    path = locate_record(root, record)
    for directory in (root, path.parent.parent, path.parent):
        directory.mkdir(0o700, parents=True, exist_ok=True)
    write_file(path, json.dumps(asdict(record)).encode())


def remove_record(root: Path, record: HostPathRecord) -> None:
    """Remove a record."""
    path = locate_record(root, record)
    older_data.remove_markers(path)
    path.unlink(missing_ok=True)


def locate_record(root: Path, record: HostPathRecord) -> Path:
    """Return the file of a record."""
    name = hashlib.sha256(f"{record.volume} {record.path}".encode()).hexdigest()
    return root / check_project_name(record.project) / "adopted" / f"{name}.json"
