"""Reads a server's directory into versions, and writes those into a mirror. It blocks.

A single file is treated as a directory that has only that file, with the flag `MOUNTED`.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import posixpath
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from dray.cluster.directories import (
    BYTES_MAX,
    EMPTY_DIGEST,
    FILES_MAX,
    Entry,
    EntryFlag,
    EntryKind,
    Manifest,
)
from dray.cluster.mirrors import digest_contents
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.node.volumes.local.store import VersionStore, flush_files
from dray.node.volumes.tree import remove_tree
from dray.utils import strict_path
from dray.utils.atomic_files import write_file
from dray.views import MirrorState

_PIECE_BYTES: Final = 1_048_576
_DEPTH_MAX: Final = 100  # each level holds a file descriptor
_SETTLED_AGE_NS: Final = 2 * 10**9  # a second write within a clock tick leaves the same times
_Signature = tuple[int, int, int]
_Digests = dict[tuple[str, _Signature], str]  # by path and signature


class MirrorFiles:
    """What one node keeps of one server's directory: the latest version, and its files."""

    def __init__(self, store: VersionStore) -> None:
        """Touch nothing yet; the store is this directory's alone."""
        self._store = store
        self._state_path = store.directory / "state"
        self._unfinished_path = store.directory / "unfinished"
        self.path = store.directory / "files"
        self._digests: _Digests = {}
        self._captured_ns = 0  # by the clock that stamps files

    def read_state(self) -> MirrorState:
        """Return the node's latest version."""
        try:
            digest, sequence = self._state_path.read_text().split()
            return MirrorState(digest, int(sequence))
        except FileNotFoundError, ValueError:  # the next version replaces a damaged record
            return MirrorState()

    def has_files(self) -> bool:
        """Return whether the mirror has received a version."""
        return bool(self.read_state().digest) and strict_path.isdir(self.path)

    def locate_mount_source(self) -> Path:
        """Return what containers mount: the mirror's directory, or its single file."""
        if len(os.listdir(self.path)) != 1:  # a large manifest is not read
            return self.path
        last = (self._store.read_manifest(self.read_state().digest) or Manifest()).entries[-1]
        return self.path / last.path if last.flags & EntryFlag.MOUNTED else self.path

    def inspect(self, path: str) -> MirrorState:
        """Report what the server's directory contains, and store nothing."""
        if not can_be_mirrored(path):
            return MirrorState(is_missing=True)
        return MirrorState(content_digest=digest_contents(self._read(path, is_stored=False)))

    def capture(self, path: str, sequence_min: int) -> MirrorState:
        """Store the present files of the server's directory as the latest version."""
        if not can_be_mirrored(path):
            return MirrorState(is_missing=True)
        for kind in ("manifests", "contents", "incoming"):
            self._store.create(kind)
        os.utime(self._store.directory)
        self._captured_ns = self._store.directory.stat().st_ctime_ns
        state = self.read_state()
        try:
            manifest = self._read(path, is_stored=True)
        except BaseException:  # repeated failures must not fill the disk
            self._prune(state.digest)
            raise
        digest = hashlib.sha256(encoded := manifest.encode()).hexdigest()
        if digest != state.digest:
            flush_files([self._store.locate("contents", d) for d, _ in manifest.list_contents()])
            write_file(self._store.locate("manifests", digest), encoded)
            self._unfinished_path.touch()  # this node's own mirror does not have the version
        if digest != state.digest or state.sequence < sequence_min:
            state = MirrorState(digest, max(state.sequence, sequence_min) + 1)
            self._record(state)
        if strict_path.isdir(self.path):  # a container has started while the directory was missing
            self.update(state)
        return state

    def update(self, state: MirrorState) -> None:
        """Give the mirror a version, one file at a time, so that running containers see it.

        Raises:
            NotFound: The node lacks some of its files.
        """
        store, old = self._store, self.read_state()
        manifest = store.read_manifest(state.digest)
        if manifest is None or store.list_missing(manifest):
            raise NotFound("the node has not received the files of this version")
        os.utime(store.directory)
        is_intact = self.has_files() and not strict_path.exists(self._unfinished_path)
        if is_intact and (old.digest, old.sequence) == (state.digest, state.sequence):
            return
        previous = store.read_manifest(old.digest) if is_intact else None
        present = set(previous.entries if previous else ())
        changed = [entry for entry in manifest.entries if entry not in present]
        store.check_space(sum(entry.size_bytes for entry in changed))
        write_file(self._unfinished_path, b"")
        # Links come last, as they may lead to new files.
        for entry in sorted(changed, key=lambda entry: entry.kind is EntryKind.LINK):
            self._write(entry)
        self._remove_others({entry.path for entry in manifest.entries})
        files = [self.path / entry.path for entry in changed if entry.kind is EntryKind.FILE]
        flush_files([*files, *{(self.path / entry.path).parent for entry in changed}])
        self._record(state)
        self._unfinished_path.unlink()

    def _record(self, state: MirrorState) -> None:
        write_file(self._state_path, f"{state.digest} {state.sequence}".encode())
        self._prune(state.digest)

    def _prune(self, digest: str) -> None:
        """Remove all versions but one."""
        manifest = (self._store.read_manifest(digest) if digest else None) or Manifest()
        needed = {digest, *(content for content, _ in manifest.list_contents())}
        for kind in ("manifests", "contents"):
            for path in self._store.create(kind).iterdir():
                if path.name not in needed:
                    path.unlink()

    def _read(self, directory: str, *, is_stored: bool) -> Manifest:
        if strict_path.isfile(directory):
            return self._read_single_file(directory, is_stored=is_stored)
        with _open(directory, os.O_DIRECTORY) as root:
            _check_limits(root)
            entries = [_make_entry("", EntryKind.DIRECTORY, os.fstat(root))]
            digests: _Digests = {}
            for path, parent, status in _walk(root):
                name = posixpath.basename(path)
                if stat.S_ISDIR(status.st_mode):
                    entries.append(_make_entry(path, EntryKind.DIRECTORY, status))
                elif stat.S_ISLNK(status.st_mode):
                    text = os.readlink(name, dir_fd=parent)
                    entries.append(_make_entry(path, EntryKind.LINK, status, text))
                elif stat.S_ISREG(status.st_mode):
                    digest = self._digest_file(path, parent, status, digests, is_stored)
                    entries.append(_make_entry(path, EntryKind.FILE, status, digest))
        self._digests = digests
        return Manifest(tuple(sorted(entries)))

    def _read_single_file(self, path: str, *, is_stored: bool) -> Manifest:
        """Like the engine, follow a link at the path, such as a certificate's."""
        directory, name = os.path.split(os.path.realpath(path))
        digests: _Digests = {}
        with _open(directory, os.O_DIRECTORY) as parent:
            status = os.stat(name, dir_fd=parent)
            if status.st_size > BYTES_MAX:
                raise FailedPrecondition(f"it has more than {BYTES_MAX // 10**9} GB")
            digest = self._digest_file(name, parent, status, digests, is_stored)
        self._digests = digests
        file = _make_entry(posixpath.basename(path), EntryKind.FILE, status, digest)
        return Manifest((Entry("", EntryKind.DIRECTORY), file._replace(flags=EntryFlag.MOUNTED)))

    def _digest_file(
        self, path: str, parent: int, status: os.stat_result, settled: _Digests, is_stored: bool
    ) -> str:
        """Return a file's digest, and add it to `settled` if the next pass may rely on it."""
        key = (path, _sign(status))
        digest = self._digests.get(key, "") if status.st_size else EMPTY_DIGEST
        if not digest or (is_stored and self._lacks_content(digest)):
            digest = self._read_file(parent, posixpath.basename(path), status.st_size, is_stored)
        if self._captured_ns - status.st_ctime_ns > _SETTLED_AGE_NS:
            settled[key] = digest
        return digest

    def _lacks_content(self, digest: str) -> bool:
        return digest != EMPTY_DIGEST and not strict_path.exists(
            self._store.locate("contents", digest)
        )

    def _read_file(self, parent: int, name: str, size_bytes: int, is_stored: bool) -> str:
        """Return the digest of a file's first bytes; a log may have grown since."""
        with _open(name, os.O_NOFOLLOW | os.O_NONBLOCK, parent) as source:
            if not is_stored:
                return _hash_file(source, size_bytes, None)
            self._store.check_space(size_bytes)
            partial = self._store.directory / "incoming" / "content"
            with partial.open("wb") as copy:
                digest = _hash_file(source, size_bytes, copy)
        if self._lacks_content(digest):
            partial.rename(self._store.locate("contents", digest))
        partial.unlink(missing_ok=True)
        return digest

    def _write(self, entry: Entry) -> None:
        """Create or replace an entry. Its parents are directories, since they came first."""
        path = self.path / entry.path
        if entry.kind is EntryKind.DIRECTORY:
            if not _is_directory(path):
                path.unlink(missing_ok=True)
                path.mkdir(0o700)
            _set_attributes(path, entry)
            return
        is_mounted = entry.flags & EntryFlag.MOUNTED and path.is_file(follow_symlinks=False)
        if is_mounted and self._overwrite(path, entry):
            return
        partial = self._store.create("incoming") / "entry"
        partial.unlink(missing_ok=True)
        if entry.kind is EntryKind.LINK:
            partial.symlink_to(entry.content)
        elif entry.size_bytes:
            shutil.copyfile(self._store.locate("contents", entry.content), partial)
        else:
            partial.touch()
        _set_attributes(partial, entry)
        if _is_directory(path):
            remove_tree(str(path))
        partial.rename(path)

    def _overwrite(self, path: Path, entry: Entry) -> bool:
        """Change a file in place, as its containers see only that; False: it is being executed."""
        try:
            file = path.open("r+b")
        except OSError as error:
            if error.errno != errno.ETXTBSY:
                raise
            return False
        with file:
            _set_attributes(path, entry)  # first, since the new content may be private
            if entry.size_bytes:
                with self._store.locate("contents", entry.content).open("rb") as content:
                    shutil.copyfileobj(content, file)
            file.truncate()
        return True

    def _remove_others(self, kept: set[str]) -> None:
        for parent, directories, files in os.walk(self.path, topdown=False):
            for path in (Path(parent, name) for name in (*directories, *files)):
                if str(path.relative_to(self.path)) not in kept:
                    (path.rmdir if _is_directory(path) else path.unlink)()


def can_be_mirrored(path: str) -> bool:
    """Return whether a server has a directory or a regular file at a path."""
    return strict_path.isdir(path) or strict_path.isfile(path)


@contextlib.contextmanager
def _open(name: str, flags: int, parent: int | None = None) -> Iterator[int]:
    descriptor = os.open(name, os.O_RDONLY | flags, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _walk(directory: int, prefix: str = "") -> Iterator[tuple[str, int, os.stat_result]]:
    """Yield each path with its open parent, so that a new link cannot lead out of the directory."""
    if prefix.count("/") > _DEPTH_MAX:
        raise FailedPrecondition(f"it has more than {_DEPTH_MAX} levels of directories")
    for name in set(os.listdir(directory)) - {".git"}:
        status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        yield prefix + name, directory, status
        if stat.S_ISDIR(status.st_mode):
            with _open(name, os.O_DIRECTORY | os.O_NOFOLLOW, directory) as child:
                yield from _walk(child, f"{prefix}{name}/")


def _check_limits(directory: int) -> None:
    size_bytes = 0
    for count, (_, _, status) in enumerate(_walk(directory), 1):
        size_bytes += status.st_size
        if count >= FILES_MAX or size_bytes > BYTES_MAX:
            raise FailedPrecondition(
                f"it has more than {FILES_MAX:,} files or {BYTES_MAX // 10**9} GB"
            )


def _hash_file(source: int, size_bytes: int, copy: IO[bytes] | None) -> str:
    digest = hashlib.sha256()
    while size_bytes:
        if not (piece := os.read(source, min(size_bytes, _PIECE_BYTES))):
            raise Unavailable("a file has changed while it was read")
        digest.update(piece)
        size_bytes -= len(piece)
        if copy is not None:
            copy.write(piece)
    return digest.hexdigest()


def _sign(status: os.stat_result) -> _Signature:
    return status.st_ino, status.st_size, status.st_ctime_ns


def _make_entry(path: str, kind: EntryKind, status: os.stat_result, content: str = "") -> Entry:
    size_bytes = status.st_size if kind is EntryKind.FILE else 0
    mode = stat.S_IMODE(status.st_mode)
    return Entry(path, kind, content, size_bytes, mode, status.st_uid, status.st_gid)


def _is_directory(path: Path) -> bool:
    return not path.is_symlink() and strict_path.isdir(path)


def _set_attributes(path: Path, entry: Entry) -> None:
    os.chown(path, entry.uid, entry.gid, follow_symlinks=False)
    if entry.kind is not EntryKind.LINK:
        path.chmod(entry.mode)
