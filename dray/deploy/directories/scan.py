"""Reads a local path into a version: its manifest, without what looks like data. It blocks."""

from __future__ import annotations

import hashlib
import os
import posixpath
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, Protocol

from dray.cluster.directories import (
    BYTES_MAX,
    EMPTY_DIGEST,
    FILES_MAX,
    MANIFEST_BYTES_MAX,
    RETIRED_NOTE,
    SHARED_WRITE_BITS,
    Entry,
    EntryFlag,
    EntryKind,
    Manifest,
    ModeTable,
    is_public,
)
from dray.cluster.litter import is_litter
from dray.compose.mounts.directory_plan import ShippedPath
from dray.data.catalogue import SQLITE_JOURNAL_SUFFIXES, is_data_file, is_directory_marker
from dray.deploy.directories.modes import guess_mode, is_mode_unknown, is_only_masked
from dray.deploy.directories.owners import choose_writer_user, find_common_user
from dray.errors import FailedPrecondition

PIECE_BYTES: Final = 1_048_576


class Status(NamedTuple):
    """What `os.lstat` says about a file; an owner of None is unknown."""

    mode: int
    size_bytes: int = 0
    owner: tuple[int, int] | None = None
    changed_unix_s: float = 0.0  # also by a rename, or of its owner or mode
    written_unix_s: float = 0.0


class SourceFiles(Protocol):
    """The files of a checkout, by absolute path. Methods raise `OSError`."""

    def read_status(self, path: str, *, follows_links: bool = False) -> Status:
        """Return a file's type, mode, size and owner."""
        ...

    def list_names(self, path: str) -> list[str]:
        """Return the names in a directory."""
        ...

    def read_link(self, path: str) -> str:
        """Return the text of a link."""
        ...

    def read_pieces(self, path: str) -> Iterator[bytes]:
        """Yield a file's content."""
        ...


class DiskSource:
    """The `SourceFiles` of this host."""

    def read_status(self, path: str, *, follows_links: bool = False) -> Status:
        """Return a file's type, mode, size and owner."""
        found = os.stat(path, follow_symlinks=follows_links)
        owner = (found.st_uid, found.st_gid)
        return Status(found.st_mode, found.st_size, owner, found.st_ctime, found.st_mtime)

    def list_names(self, path: str) -> list[str]:
        """Return the names in a directory."""
        return os.listdir(path)

    def read_link(self, path: str) -> str:
        """Return the text of a link."""
        return os.readlink(path)

    def read_pieces(self, path: str) -> Iterator[bytes]:
        """Yield a file's content."""
        with open(path, "rb") as file:
            yield from iter(lambda: file.read(PIECE_BYTES), b"")


@dataclass(frozen=True, slots=True)
class ScanOptions:
    """What a version contains.

    Attributes:
        origin: As in `Manifest`.
        sends_data: It also has what looks like data.
        is_baseline: As in `Manifest`.
        uniform_mode: What a file system without modes shows for all files; 0: it has modes.
        umask: The strict umask of the checkout; 0: it has none.
        deployed_modes: Those of the deployed tree, which a file keeps if only `uniform_mode` or
            `umask` makes its mode differ.
        changed_since_unix_s: Not 0: it has only what was created or changed after this time.
    """

    project_directory: str
    origin: str
    sends_data: bool = False
    is_baseline: bool = False
    uniform_mode: int = 0
    umask: int = 0
    deployed_modes: ModeTable | None = None
    changed_since_unix_s: float = 0.0


@dataclass(slots=True)
class LocalVersion:
    """A version, and where its files are.

    Attributes:
        encoded: The manifest's bytes.
        data_paths: What was left out because it looks like data, or is a private directory.
        has_chosen_owner: A file that is not public has another owner than the checkout.
    """

    manifest: Manifest
    encoded: bytes
    digest: str
    paths_by_content: dict[str, str] = field(default_factory=dict)
    data_paths: list[str] = field(default_factory=list)
    has_chosen_owner: bool = False


def read_version(source: SourceFiles, shipped: ShippedPath, options: ScanOptions) -> LocalVersion:
    """Return the present version of a path; links inside it are not followed.

    Raises:
        FailedPrecondition: A file cannot be read, or the path is above a limit. The message
            completes a sentence that begins with the path.
    """
    if not shipped.key:  # equal trees must be equal in every checkout: a new one replaces tasks
        options = replace(options, origin="")
    return _Scan(source, shipped, options).run()


class _Scan:
    def __init__(self, source: SourceFiles, shipped: ShippedPath, options: ScanOptions) -> None:
        self._source, self._shipped, self._options = source, shipped, options
        self._entries: dict[str, Entry] = {}
        self._files: list[tuple[str, str]] = []  # as in the manifest, and as in the source
        self._data_paths: list[str] = []
        self._left_out: list[str] = []
        self._unchanged_directories: set[str] = set()
        self._checkout_owner = source.read_status(
            options.project_directory, follows_links=True
        ).owner
        self._has_chosen_owner = False
        self._reader = None if shipped.key else find_common_user(shipped.services.values())

    def run(self) -> LocalVersion:
        shipped = self._shipped
        path = shipped.path
        try:
            self._walk()
            self._drop_unchanged_directories()
            if sum(entry.size_bytes for entry in self._entries.values()) > BYTES_MAX:
                raise _build_limit_error(f"{BYTES_MAX // 10**9} GB")
            paths = {}
            for name, path in self._files:
                digest, size_bytes = hashlib.sha256(), 0
                for piece in self._source.read_pieces(path):
                    digest.update(piece)
                    size_bytes += len(piece)
                entry = self._entries[name]
                self._entries[name] = entry._replace(
                    content=digest.hexdigest(), size_bytes=size_bytes
                )
                paths[digest.hexdigest()] = path
        except OSError as error:
            name = posixpath.relpath(error.filename or path, shipped.path)
            subject = "" if name == "." else f"contains {name}, which "
            raise FailedPrecondition(
                f"{subject}cannot be read: {error.strerror}",
                hint="make it readable, or move it out of the mounted directory",
            ) from None
        # A missing part is created with its container: an earlier one may put a file there.
        self._add_placeholder("", is_file=False)
        for name, is_file in (shipped.mount_points | shipped.volumes).items():
            self._add_placeholder(name, is_file=is_file)
        options, writer_user = self._options, choose_writer_user(shipped, self._checkout_owner)
        manifest = Manifest(
            tuple(entry for _, entry in sorted(self._entries.items())),
            options.origin,
            tuple(sorted((*self._left_out, *shipped.volumes))) if shipped.key else (),
            options.is_baseline,
            writer_user=writer_user,
        )
        if len(encoded := manifest.encode()) > MANIFEST_BYTES_MAX:
            raise _build_limit_error(f"{MANIFEST_BYTES_MAX // 10**6} MB of file names")
        digest_text = hashlib.sha256(encoded).hexdigest()
        version = LocalVersion(manifest, encoded, digest_text, paths, sorted(self._data_paths))
        return replace(version, has_chosen_owner=self._has_chosen_owner)

    def _walk(self) -> None:
        shipped, source = self._shipped, self._source
        try:
            status = source.read_status(shipped.path, follows_links=True)
        except FileNotFoundError, NotADirectoryError:
            return
        if shipped.is_file:
            name = posixpath.basename(shipped.key or shipped.path)
            # To mount a database read-only by its name is to ask for it.
            is_data = bool(shipped.key) and self._is_data_file(shipped.path, status)
            self._add_file(name, shipped.path, status, is_data=is_data)
            return
        pending = [("", shipped.path, status, False)]
        while pending:
            name, path, status, is_data = pending.pop()
            self._entries[name] = self._make_entry(name, path, EntryKind.DIRECTORY, status)
            try:
                names = source.list_names(path)
            except PermissionError:  # a local container has taken it for itself
                if self._options.sends_data or not shipped.key:
                    raise
                self._leave_out(name, path)
                continue
            is_data = is_data or any(map(is_directory_marker, names))
            if is_data and not self._options.sends_data:
                self._leave_out(name, path)
            else:
                pending += self._add_children(name, path, names, is_data=is_data)

    def _add_children(
        self, parent: str, directory: str, names: list[str], *, is_data: bool
    ) -> Iterator[tuple[str, str, Status, bool]]:
        """Add the files and links of a directory; yield its subdirectories."""
        databases = set()
        for child in sorted(names):  # a database comes before its journal
            name, path = posixpath.join(parent, child), posixpath.join(directory, child)
            if name in self._shipped.volumes or self._is_ignored(name, child):
                continue
            if len(self._entries) >= FILES_MAX:
                raise _build_limit_error(f"{FILES_MAX:,} files")
            status = self._source.read_status(path)
            since_unix_s = self._options.changed_since_unix_s
            is_unchanged = bool(since_unix_s) and status.changed_unix_s <= since_unix_s
            if stat.S_ISDIR(status.mode):
                self._entries[name] = self._make_entry(name, path, EntryKind.DIRECTORY, status)
                self._unchanged_directories.update([name] if is_unchanged else ())
                yield name, path, status, is_data
            elif is_unchanged or (since_unix_s and child == RETIRED_NOTE):
                continue
            elif stat.S_ISLNK(status.mode):
                entry = self._make_entry(name, path, EntryKind.LINK, status)
                self._entries[name] = entry._replace(content=self._source.read_link(path), mode=0)
            elif stat.S_ISREG(status.mode):  # a socket or a pipe belongs to a local process
                is_journal = any(
                    child.removesuffix(end) in databases for end in SQLITE_JOURNAL_SUFFIXES
                )
                if is_database := is_data or is_journal or self._is_data_file(path, status):
                    databases.add(child)
                self._add_file(name, path, status, is_data=is_database)

    def _drop_unchanged_directories(self) -> None:
        """Keep only those that lead to a change, so that no deleted one returns."""
        unneeded = self._unchanged_directories
        for name in self._entries.keys() - unneeded if unneeded else ():
            while name := posixpath.dirname(name):
                unneeded.discard(name)
        for name in unneeded:
            del self._entries[name]

    def _is_ignored(self, name: str, base_name: str) -> bool:
        """Return whether a file belongs to git or to a file manager, and no service mounts it."""
        is_foreign = base_name == ".git" or is_litter(base_name)
        return is_foreign and name not in self._shipped.parts

    def _is_data_file(self, path: str, status: Status) -> bool:
        return is_data_file(posixpath.basename(path), self._read_head(path, status))

    def _read_head(self, path: str, status: Status) -> bytes:
        return next(self._source.read_pieces(path), b"") if status.size_bytes else b""

    def _add_file(self, name: str, path: str, status: Status, *, is_data: bool) -> None:
        entry = self._make_entry(name, path, EntryKind.FILE, status)._replace(content=EMPTY_DIGEST)
        is_mounted = self._shipped.is_file or name in self._shipped.parts
        flags = entry.flags | (EntryFlag.MOUNTED if is_mounted else 0)
        if is_data and not self._options.sends_data:
            self._leave_out(name, path)
            if is_mounted:
                self._entries[name] = entry._replace(flags=flags | EntryFlag.PLACEHOLDER)
            return
        flags |= EntryFlag.DATA if is_data else 0
        self._entries[name] = entry._replace(size_bytes=status.size_bytes, flags=flags)
        self._files.append((name, path))

    def _leave_out(self, name: str, path: str) -> None:
        self._left_out.append(name)
        self._data_paths.append(path)

    def _add_placeholder(self, name: str, *, is_file: bool) -> None:
        """Add what a mount needs to exist, and the directories above it."""
        if name in self._entries:
            return
        if name:
            self._add_placeholder(parent := posixpath.dirname(name), is_file=False)
            if parent not in self._entries or self._entries[parent].kind is not EntryKind.DIRECTORY:
                return
        entry = Entry(name, EntryKind.DIRECTORY, flags=EntryFlag.PLACEHOLDER)
        file = entry._replace(kind=EntryKind.FILE, content=EMPTY_DIGEST, mode=0o644)
        self._entries[name] = file if is_file else entry

    def _make_entry(self, name: str, path: str, kind: EntryKind, status: Status) -> Entry:
        is_chosen = status.owner not in (None, self._checkout_owner)
        flags = EntryFlag.OWNER_CHOSEN if is_chosen and self._shipped.key else EntryFlag.NONE
        uid, gid = (None if is_chosen else self._reader) or status.owner or (0, 0)
        mode = stat.S_IMODE(status.mode)
        if kind is not EntryKind.LINK and is_mode_unknown(mode, self._options.uniform_mode):
            mode = self._replace_unknown_mode(name, path, status)
            flags |= EntryFlag.MODE_GUESSED if self._shipped.key else EntryFlag.NONE
        elif self._options.umask and (deployed := self._find_deployed_mode(name)):
            mode = deployed if is_only_masked(mode, deployed, self._options.umask) else mode
        self._has_chosen_owner |= is_chosen and not is_public(mode)
        # Nobody writes to a tree, but a tmpfs takes the mode of its mount point.
        is_writable = self._shipped.key or name in self._shipped.mount_points
        if not is_writable:
            mode &= ~SHARED_WRITE_BITS  # another checkout's umask must replace no task
        return Entry(name, kind, "", 0, mode, uid, gid, flags)

    def _find_deployed_mode(self, name: str) -> int | None:
        deployed = self._options.deployed_modes
        return None if deployed is None else deployed.find(name)

    def _replace_unknown_mode(self, name: str, path: str, status: Status) -> int:
        if (mode := self._find_deployed_mode(name)) is not None:
            return mode
        is_directory = stat.S_ISDIR(status.mode)
        return guess_mode(status.mode, None if is_directory else self._read_head(path, status))


def _build_limit_error(limit: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"has more than {limit}",
        hint="keep that much in a named volume, and fill it with `dray volume cp`",
    )
