"""Keeps the volume of a single file in step with the server's file. It blocks.

Editors and git put a new file at the path, which neither a hard link nor a copy follows. Under
Compose the next container to start gets that file, and so it does here. A database is never
replaced this way: its journal and its other users would stay with the old file.
"""

from __future__ import annotations

import enum
import filecmp
import json
import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from dray.data.catalogue import FILE_HEAD_BYTES, is_data_file
from dray.node.volumes.local.adopted_files import put_file, read_file_version
from dray.node.volumes.local.store import VersionStore, flush_files
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

_COMPARED_BYTES_MAX: Final = 16_000_000  # the comparison delays the start of a container


class FileState(enum.Enum):
    """How a volume's file relates to the server's."""

    UNRELATED = enum.auto()  # it has no such origin, or does not follow it
    CURRENT = enum.auto()  # it has every edit of the server's file
    OUTDATED = enum.auto()  # the server's file takes its place when a container starts
    DIVERGED = enum.auto()  # it is a copy, and both have changed


class _Record(NamedTuple):
    """The server's path, and the versions of both files when they were last equal."""

    source: str
    source_version: list[int]
    target_version: list[int]


class ServerFile:
    """The origin of one volume's file."""

    def __init__(self, store: VersionStore, volume: str, target: str) -> None:
        """Read nothing yet; `target` is the path of the file in Docker's volume `volume`."""
        self._store, self._volume, self._target = store, volume, target
        self._record_path = store.directory / "server-files" / volume

    def has_origin(self) -> bool:
        """Return whether a path of the server is recorded."""
        return self._read_record() is not None

    def record_origin(self, source: str, *, may_be_edited: bool = False) -> None:
        """Record that the volume's file is equal to a path of the server, or was before an edit."""
        version = [] if may_be_edited else read_file_version(source)
        record = _Record(source, version, read_file_version(self._target))
        if record != self._read_record():
            self._store.create("server-files")
            write_file(self._record_path, json.dumps(record).encode())

    def read_state(self, source: str) -> FileState:
        """Return how the volume's file relates to a path of the server."""
        record = self._read_record()
        if record is None or record.source != source:
            return FileState.UNRELATED
        theirs, ours = read_file_version(source), read_file_version(self._target)
        if not (theirs and ours) or os.path.islink(self._target):
            return FileState.UNRELATED
        if theirs == ours:
            return FileState.CURRENT
        is_stand_in = not os.path.getsize(source)  # as after `touch`; it empties no file
        if is_stand_in or _is_database(source) or _is_database(self._target):
            return FileState.UNRELATED
        if theirs == record.source_version or self._has_content_of(source):
            return FileState.CURRENT
        # An edit of a linked file began with all that containers had written to it.
        was_linked = record.source_version[:1] == record.target_version[:1] == ours[:1]
        is_untouched = ours == record.target_version
        return FileState.OUTDATED if was_linked or is_untouched else FileState.DIVERGED

    def follow(self) -> str:
        """Give the volume the server's present file; return a warning for the task, or ""."""
        if (record := self._read_record()) is None:
            return ""
        if not strict_path.lexists(self._target):  # a new volume of the same name
            self._record_path.unlink()
            return ""
        source, warning = record.source, ""
        state = self.read_state(source)
        if state is FileState.DIVERGED:
            return f"started without the edits of {source}: a container has changed its copy too"
        if state is FileState.OUTDATED:
            saved = self._save()
            if os.stat(self._target).st_mtime_ns > os.stat(source).st_mtime_ns:
                warning = f"{source} has replaced a file with later writes, which is now {saved}"
        elif state is FileState.UNRELATED or not self._has_content_of(source):
            return ""
        if not os.path.samefile(source, self._target):
            put_file(source, self._target, may_copy=state is FileState.OUTDATED)
        self.record_origin(source)
        return warning

    def _has_content_of(self, source: str) -> bool:
        if os.path.samefile(source, self._target):
            return True
        is_small = os.path.getsize(source) <= _COMPARED_BYTES_MAX
        filecmp.clear_cache()
        return is_small and filecmp.cmp(source, self._target, shallow=False)

    def _save(self) -> Path:
        """Copy the volume's file to where a user can recover it."""
        self._store.check_space(os.path.getsize(self._target))
        saved = self._store.create_replaced(self._volume) / os.path.basename(self._target)
        shutil.copyfile(self._target, saved)
        flush_files([saved])
        return saved

    def _read_record(self) -> _Record | None:
        try:
            return _Record(*json.loads(self._record_path.read_bytes()))
        except FileNotFoundError, ValueError, TypeError:  # without it, no file is replaced
            return None


def _is_database(path: str) -> bool:
    with open(path, "rb") as file:
        return is_data_file(os.path.basename(path), file.read(FILE_HEAD_BYTES))
