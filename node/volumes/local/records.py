"""Keeps a node's records of what dray has written into a local directory's volume. It blocks.

They are `trusted` extended attributes: containers can neither see nor copy those, and moves,
replicas and backups carry them with the files. A file system without such attributes has them in
the node's data directory. A record that is missing or damaged gives no right to any file.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.cluster.directories import Entry, is_digest
from dray.node.volumes.local.core import Right
from dray.node.volumes.local.store import VersionStore
from dray.utils import strict_path

VERSIONS_XATTR: Final = "trusted.dray.shipped"  # on the root
OWNER_XATTR: Final = "trusted.dray.owner"  # on the root, once a service's user has got the files
WRITTEN_XATTR: Final = "trusted.dray.written"  # on each file; short enough for an inode of ext4
_ORIGINS_MAX: Final = 8  # ext4 has 4 kB for all attributes of a file
_NO_XATTR_ERRNOS: Final = (errno.ENODATA, errno.EOPNOTSUPP, errno.EPERM)


@dataclass(slots=True)
class Versions:
    """The versions that a volume has received.

    Attributes:
        digests_by_origin: The last one of each checkout, oldest first.
        interrupted: One whose writing has begun and not ended; empty: none.
    """

    digests_by_origin: dict[str, str] = field(default_factory=dict)
    interrupted: str = ""

    def is_at(self, digest: str) -> bool:
        """Return whether a version was the last one, and is complete."""
        return not self.interrupted and [*self.digests_by_origin.values()][-1:] == [digest]

    def add(self, origin: str, digest: str) -> Versions:
        """Return the versions after a checkout's one is complete."""
        others = [item for item in self.digests_by_origin.items() if item[0] != origin]
        return Versions(dict([*others, (origin, digest)][-_ORIGINS_MAX:]))


class VolumeRecords:
    """The records of one volume.

    A file is given as a descriptor, which may be of `O_PATH`: a container can put another file at
    its name at any time.
    """

    def __init__(self, store: VersionStore, path: str, name: str) -> None:
        """Read nothing yet; `name` is Docker's name of the volume at `path`."""
        self._store, self._path, self._name = store, path, name

    def read_versions(self) -> Versions:
        """Return the versions that the volume has received."""
        data = self._read(self._path, VERSIONS_XATTR, self._identify_root())
        try:
            origins, interrupted = json.loads(data)
            versions = Versions(dict(origins[-_ORIGINS_MAX:]), interrupted)
            digests = (*versions.digests_by_origin.values(), *filter(None, [interrupted]))
            return versions if all(map(is_digest, digests)) else Versions()
        except ValueError, TypeError, KeyError:  # then nothing is removed
            return Versions()

    def write_versions(self, versions: Versions) -> None:
        """Store the versions."""
        data = json.dumps([list(versions.digests_by_origin.items()), versions.interrupted])
        self._write(self._path, VERSIONS_XATTR, self._identify_root(), data.encode())

    def has_owner(self) -> bool:
        """Return whether a service's user has got the files."""
        return bool(self._read(self._path, OWNER_XATTR, f"owner {self._identify_root()}"))

    def record_owner(self, uid: int) -> None:
        """Record that a service's user has got the files."""
        self._write(self._path, OWNER_XATTR, f"owner {self._identify_root()}", b"%d" % uid)

    def record_right(self, descriptor: int, entry: Entry, right: Right) -> None:
        """Record what dray may do with a file for as long as it has an entry's path and content."""
        mark = _build_mark(entry, right, os.fstat(descriptor))
        identity = self._identify_file(descriptor, entry.path)
        self._write(f"/proc/self/fd/{descriptor}", WRITTEN_XATTR, identity, mark)

    def read_right(self, descriptor: int, entry: Entry) -> Right:
        """Return what dray may do with a file, given that it has an entry's content."""
        mark, status = self._read_mark(descriptor, entry.path), os.fstat(descriptor)
        if mark == _build_mark(entry, Right.REMOVE, status):
            return Right.REMOVE
        has_content = mark.startswith(_build_mark(entry, Right.REPLACE, status))
        return Right.REPLACE if has_content else Right.NONE

    def may_have_right(self, descriptor: int, path: str) -> bool:
        """Return whether a file has a record with its present size, so it is worth reading."""
        return self._read_mark(descriptor, path).startswith(b"%x " % os.fstat(descriptor).st_size)

    def forget(self, descriptor: int, path: str) -> None:
        """Drop what the data directory has about a file that is gone."""
        self._locate("records", self._identify_file(descriptor, path)).unlink(missing_ok=True)

    def was_removed(self, path: str) -> bool:
        """Return whether dray's last change to a path on this node was to remove it."""
        return strict_path.exists(self._locate("removed", f"{self._name} {path}"))

    def record_removal(self, path: str, *, is_removed: bool) -> None:
        """Set the result of `was_removed`. It is outside the volume, so a restore keeps it."""
        record = self._locate("removed", f"{self._name} {path}")
        if is_removed:
            self._store.create("removed")
            record.touch()
        else:
            record.unlink(missing_ok=True)

    def _read_mark(self, descriptor: int, path: str) -> bytes:
        identity = self._identify_file(descriptor, path)
        return self._read(f"/proc/self/fd/{descriptor}", WRITTEN_XATTR, identity)

    def _identify_root(self) -> str:
        return f"{self._path} {os.stat(self._path).st_ino}"

    def _identify_file(self, descriptor: int, path: str) -> str:
        status = os.fstat(descriptor)  # with the time, because inode numbers are reused
        return f"{self._name} {status.st_ino} {_get_write_time_ns(status)} {path}"

    def _read(self, location: str, xattr: str, identity: str) -> bytes:
        try:
            return os.getxattr(location, xattr)
        except OSError as error:
            if error.errno not in _NO_XATTR_ERRNOS:
                raise
        try:
            return self._locate("records", identity).read_bytes()
        except FileNotFoundError:
            return b""

    def _write(self, location: str, xattr: str, identity: str, data: bytes) -> None:
        try:
            os.setxattr(location, xattr, data)
        except OSError as error:
            if error.errno not in _NO_XATTR_ERRNOS:
                raise
            self._store.create("records")
            self._locate("records", identity).write_bytes(data)

    def _locate(self, kind: str, identity: str) -> Path:
        return self._store.locate(kind, hashlib.sha256(os.fsencode(identity)).hexdigest())


def _build_mark(entry: Entry, right: Right, status: os.stat_result) -> bytes:
    """Return "SIZE DIGEST", followed by the modification time if dray may remove the file."""
    digest = hashlib.sha256(json.dumps([entry.path, entry.kind, entry.content]).encode())
    time = f" {_get_write_time_ns(status):x}" if right is Right.REMOVE else ""
    return f"{entry.size_bytes:x} {digest.hexdigest()[:32]}{time}".encode()


def _get_write_time_ns(status: os.stat_result) -> int:
    return 0 if stat.S_ISDIR(status.st_mode) else status.st_mtime_ns
