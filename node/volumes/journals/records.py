"""Describes a container that may hold the journal of a mounted file, and recovers that journal.

All functions block.
"""

from __future__ import annotations

import hashlib
import json
import os
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final

from dray.node.volumes.journals import core, files
from dray.node.volumes.journals.core import FileVersion, Recovery
from dray.utils.atomic_files import write_file

_CHECKPOINT_MAX_S: Final = 5.0  # from the last write of a journal to that of its database


@dataclass(frozen=True, slots=True)
class MountedFile:
    """A writable file that is a database or may become one, at a real `path` of the node."""

    path: str
    target: str
    inode: int
    mtime_ns: int

    @property
    def aside_prefix(self) -> str:
        """Return how the paths of its stale journals begin, below the directory of the records."""
        return f"stale/{hashlib.sha256(os.fsencode(self.path)).hexdigest()[:8]}"


@dataclass(slots=True)
class JournalRecord:
    """A container whose journals have not been recovered yet.

    Attributes:
        volumes: The names of its volumes.
        boot_id: The host's, when the container ran.
        layer: The directory with the files that it has written; empty: unknown.
        recovering: The path of the database to which the node has begun to write.
    """

    container_id: str
    name: str
    files: list[MountedFile]
    volumes: list[str]
    boot_id: str
    layer: str = ""
    recovering: str = ""

    @classmethod
    def load(cls, path: Path) -> JournalRecord:
        """Read a stored record."""
        fields = json.loads(path.read_bytes())
        return cls(**{**fields, "files": [MountedFile(**file) for file in fields["files"]]})

    def store(self, directory: Path) -> None:
        """Write the record durably."""
        directory.mkdir(0o700, parents=True, exist_ok=True)
        write_file(directory / f"{self.container_id}.json", json.dumps(asdict(self)).encode())

    def observe(self, pid: int) -> None:
        """Add what only the running container shows: its layer, and the files that it has open."""
        root, observed = f"/proc/{pid}/root", []
        for file in self.files:
            target = files.resolve_links(root, file.target)
            if (status := files.read_status(target, root)) is None:
                return
            observed.append(replace(file, target=target, inode=status.st_ino))
        self.layer, self.files = files.find_layer(pid), observed

    def locate_aside(self, directory: Path, file: MountedFile) -> Path:
        """Return where a file's stale journals are kept, without their suffix."""
        number, name = self.files.index(file), os.path.basename(file.path)
        return directory / f"{file.aside_prefix}-{self.container_id[:12]}-{number}-{name}"


def read_boot_id() -> str:
    """Return what changes with every boot of the host."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def describe_file(path: str, target: str) -> MountedFile | None:
    """Return a mounted file if it has whole pages; an encrypted database shows nothing more."""
    status = files.read_status(path)
    if status is None or status.st_size % core.PAGE_BYTES_MIN:
        return None
    return MountedFile(path, target, status.st_ino, status.st_mtime_ns)


@dataclass(frozen=True, slots=True)
class FileJournals:
    """The journals of one mounted file.

    Attributes:
        root: The directory below which they have their paths in the container.
        exited_unix_s: When the container exited; 0: it runs.
        owner_uid: The database's owner, if `root` has other user ids than the node.
    """

    record: JournalRecord
    file: MountedFile
    root: str
    exited_unix_s: float = 0.0
    owner_uid: int | None = None

    def recover(self, directory: Path, *, only_stale: bool) -> dict[Path, str]:
        """Apply the journals and empty them; return why some were set aside instead, by path.

        Args:
            directory: That of the records.
            only_stale: Leave a valid journal in the container.
        """
        reasons = {}
        for suffix in core.JOURNAL_SUFFIXES:
            files.remove_copy(self.file.path, suffix)
            with files.open_file(self.file.target + suffix, self.root, is_writable=True) as journal:
                recovery = core.parse_journal(files.make_reader(journal)) if journal else None
                if journal is None or recovery is None:
                    continue
                with files.open_file(self.file.path, is_writable=True) as database:
                    if reason := self._explain_stale(recovery, journal, database):
                        kept = Path(f"{self.record.locate_aside(directory, self.file)}{suffix}")
                        files.set_aside(journal, kept)
                        reasons[kept] = reason
                    elif only_stale:
                        continue
                    else:
                        assert database is not None
                        self.record.recovering = self.file.path
                        self.record.store(directory)
                        files.apply_journal(recovery, journal, database)
                files.truncate_durably(journal, 0)  # the container may be started again
        return reasons

    def copy_beside_database(self) -> list[str]:
        """Copy the journals of a running container into the volume; return their suffixes."""
        path, copied = self.file.path, []
        for suffix in core.JOURNAL_SUFFIXES:
            with (
                files.open_file(self.file.target + suffix, self.root) as journal,
                files.open_file(path) as database,
            ):
                if journal and database and self._is_current(journal, database):
                    files.write_copy(journal, path, suffix, os.fstat(database.fileno()))
                    copied.append(suffix)
        return copied

    def _is_current(self, journal: BinaryIO, database: BinaryIO) -> bool:
        if not self._explain_stale(None, journal, database):
            return True  # the usual case needs no parsing while the container is paused
        recovery = core.parse_journal(files.make_reader(journal))
        return not self._explain_stale(recovery, journal, database)

    def _explain_stale(
        self, recovery: Recovery | None, journal: BinaryIO, database: BinaryIO | None
    ) -> str:
        if database is None or not (status := os.fstat(database.fileno())).st_size:
            return "the database file was removed or emptied"
        journal_status = os.fstat(journal.fileno())
        owner_uid = status.st_uid if self.owner_uid is None else self.owner_uid
        if not files.may_write(journal_status.st_uid, owner_uid, status.st_mode):
            return "its owner may not write to the database file"
        is_write_explained = recovery is not None and core.explains_database_write(
            recovery, files.make_reader(journal), files.make_reader(database)
        )
        is_resumed = self.record.recovering == self.file.path
        # A power cut can lose the journal's latest time, although its content is on the disk.
        has_rebooted = self.record.boot_id != read_boot_id()
        # The engine dates the exit to the reboot, so that time does not reveal a failover.
        is_much_newer = status.st_mtime > journal_status.st_mtime + _CHECKPOINT_MAX_S
        if has_rebooted and is_much_newer and not is_resumed and files.is_shared(self.file.path):
            return "another node may have written to the database file"
        is_time_unreliable = has_rebooted and status.st_mtime_ns >= self.file.mtime_ns
        return core.explain_stale_journal(
            FileVersion(self.file.inode, self.file.mtime_ns),
            FileVersion(status.st_ino, status.st_mtime_ns),
            journal_mtime_ns=journal_status.st_mtime_ns,
            exited_unix_ns=0 if is_resumed else int(self.exited_unix_s * 1e9),
            is_write_explained=is_write_explained or is_time_unreliable,
        )
