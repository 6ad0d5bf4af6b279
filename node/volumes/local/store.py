"""Keeps the manifests and file contents of one project's local directories, by digest.

All methods block. Projects share nothing, so that none can learn of another's files.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from typing import IO, Final

from dray.cluster.directories import (
    FRAME_HEADER,
    MANIFEST_BYTES_MAX,
    RECOVERY_DAYS,
    EntryFlag,
    EntryKind,
    Manifest,
    encode_selection,
    is_digest,
    parse_manifest,
)
from dray.errors import InvalidRequest, ResourceExhausted
from dray.machine.disk_space import free_bytes_min
from dray.names import check_project_name
from dray.node.volumes.staging import sync_file_system
from dray.node.volumes.tree import remove_tree
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

CONTENT_TTL_S: Final = 86_400.0  # after the leader has last asked for a version
TREE_TTL_S: Final = 3_600.0  # after a container has last had it
# A volume names the versions that it has received, and so does a backup of it.
MANIFEST_TTL_S: Final = 400 * 86_400.0
OLD_MANIFEST_BYTES_MAX: Final = 64_000_000
_SPACE_CHECK_INTERVAL_BYTES: Final = 8_000_000
_BATCH_BYTES: Final = 256_000_000  # an interrupted upload keeps its complete batches


class VersionStore:
    """One project's directory on a node."""

    def __init__(self, root: Path, project: str) -> None:
        """Touch nothing yet; `root` has the directories of all projects."""
        self.directory = root / check_project_name(project)

    def locate(self, kind: str, digest: str) -> Path:
        """Return the path of one of the "manifests", "contents" or "trees"."""
        if not is_digest(digest):
            raise InvalidRequest(f"{digest[:100]!r} is not the digest of a directory")
        return self.directory / kind / digest

    def create(self, kind: str) -> Path:
        """Return a subdirectory, after creating it for root alone."""
        for path in (self.directory.parent, self.directory, self.directory / kind):
            path.mkdir(0o700, parents=True, exist_ok=True)
        return self.directory / kind

    def locate_replaced(self, volume: str) -> Path:
        """Return the directory with the files that updates of a volume have replaced or removed."""
        return self.directory / "replaced" / volume

    def create_replaced(self, volume: str) -> Path:
        """Return a new directory for the files that one update replaces or removes."""
        self.create("replaced")
        (parent := self.locate_replaced(volume)).mkdir(exist_ok=True)
        prefix = time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime())
        return Path(tempfile.mkdtemp(prefix=prefix, dir=parent))

    def read_manifest(self, digest: str) -> Manifest | None:
        """Return a manifest, and note that it is in use; None: it is not here."""
        path = self.locate("manifests", digest)
        try:
            os.utime(path)
            return parse_manifest(path.read_bytes())
        except FileNotFoundError:
            return None

    def derive_file_version(self, digest: str, content: str) -> str:
        """Return the version of a single file with another content; if that is not here, `digest`.

        A task names only its file's content, so that another checkout replaces no container. After
        a rollback it needs the earlier one.
        """
        manifest, path = self.read_manifest(digest), self.locate("contents", content)
        has_content = strict_path.exists(path)
        if manifest is None or manifest.entries[-1].content == content or not has_content:
            return digest
        root, file = manifest.entries[0], manifest.entries[-1]
        if file.kind is not EntryKind.FILE or file.flags & (EntryFlag.DATA | EntryFlag.PLACEHOLDER):
            return digest
        file = file._replace(content=content, size_bytes=path.stat().st_size)
        encoded = Manifest((root, file), manifest.origin, writer_user=manifest.writer_user).encode()
        derived = hashlib.sha256(encoded).hexdigest()
        write_file(self.locate("manifests", derived), encoded)
        return derived

    def list_missing(self, manifest: Manifest) -> bytes:
        """Return the selection of a manifest's contents that are not here."""
        paths = (self.locate("contents", digest) for digest, _ in manifest.list_contents())
        return encode_selection(not strict_path.exists(path) for path in paths)

    def check_space(self, size_bytes: int) -> None:
        """Raise `ResourceExhausted` unless that much can be written; a full disk stops etcd."""
        disk = shutil.disk_usage(self.directory)
        if disk.free - size_bytes < free_bytes_min(disk.total):
            raise ResourceExhausted(
                f"{self.directory.parent} has no space for the files of a local directory",
                hint="free disk space on the node",
            )

    def has_trees(self) -> bool:
        """Return whether any version is unpacked for containers."""
        return bool(self._list("trees"))

    def sweep(self, now_unix_s: float, mounted: Collection[str]) -> None:
        """Remove what has not been used for long; `mounted` are the paths that containers have."""
        self._sweep_trees(now_unix_s, mounted)
        needed = self._sweep_manifests(now_unix_s)
        for path, _ in self._list("contents"):
            if path.name not in needed:
                path.unlink()
        self._sweep_leftovers(now_unix_s)
        parents = (
            *strict_path.glob(self.directory, "replaced/*"),
            *strict_path.glob(self.directory, "*"),
            self.directory,
        )
        for path in parents:  # the project may be gone
            with contextlib.suppress(OSError):  # it is not empty
                path.rmdir()

    def _sweep_trees(self, now_unix_s: float, mounted: Collection[str]) -> None:
        """Mark the mounted trees as used, and remove the expired ones."""
        for path, used_unix_s in self._list("trees"):
            if any(f"{source}/".startswith(f"{path}/") for source in mounted):
                os.utime(path)
            elif now_unix_s - used_unix_s > TREE_TTL_S:
                remove_tree(str(path.rename(self.create("incoming") / path.name)))

    def _sweep_manifests(self, now_unix_s: float) -> set[str]:
        """Remove old manifests, and return the digests of the contents that recent ones need."""
        needed: set[str] = set()
        old_bytes = 0
        for path, used_unix_s in self._list("manifests"):
            if now_unix_s - used_unix_s < CONTENT_TTL_S and is_digest(path.name):
                needed.update(d for d, _ in parse_manifest(path.read_bytes()).list_contents())
                continue
            old_bytes += path.stat().st_size
            if now_unix_s - used_unix_s > MANIFEST_TTL_S or old_bytes > OLD_MANIFEST_BYTES_MAX:
                path.unlink()
        return needed

    def _sweep_leftovers(self, now_unix_s: float) -> None:
        """Remove the expired entries of `incoming`, `removed` and `replaced`."""
        for path, used_unix_s in self._list("incoming"):
            if now_unix_s - used_unix_s > CONTENT_TTL_S:
                remove_tree(str(path))
        for path, removed_unix_s in self._list("removed"):
            if now_unix_s - removed_unix_s > MANIFEST_TTL_S:
                path.unlink()
        for path in strict_path.glob(self.directory, "replaced/*/*"):
            if now_unix_s - path.lstat().st_mtime > RECOVERY_DAYS * 86_400:
                remove_tree(str(path))

    def _list(self, kind: str) -> list[tuple[Path, float]]:
        """Return the paths of a kind with the time of their last use, the latest first."""
        paths = strict_path.glob(self.directory / kind, "*")
        return sorted(((path, path.lstat().st_mtime) for path in paths), key=lambda item: -item[1])


class Upload:
    """Stores a stream of frames. A content gets its name once it is verified and on disk."""

    def __init__(self, store: VersionStore, digest: str) -> None:
        """Begin an upload that may have this manifest and its contents, and nothing else."""
        self._store, self._digest = store, digest
        self._expected = self._list_expected()
        self._staging = Path(tempfile.mkdtemp(dir=store.create("incoming")))
        self._header = bytearray()
        self._file: IO[bytes] | None = None
        self._hash = hashlib.sha256()
        self._current, self._remaining_bytes = "", 0
        self._complete: list[str] = []
        self._batch_bytes, self._unchecked_bytes = 0, _SPACE_CHECK_INTERVAL_BYTES

    def write(self, piece: bytes) -> None:
        """Take the next piece of the stream.

        Raises:
            DrayError: It has something else than the manifest lists, or the disk is full.
        """
        self._batch_bytes += len(piece)
        self._unchecked_bytes += len(piece)
        if self._unchecked_bytes >= _SPACE_CHECK_INTERVAL_BYTES:
            self._store.check_space(_SPACE_CHECK_INTERVAL_BYTES)
            self._unchecked_bytes = 0
        rest = memoryview(piece)
        while rest:
            if self._file is None:
                count = FRAME_HEADER.size - len(self._header)
                self._header += rest[:count]
                if len(self._header) == FRAME_HEADER.size:
                    self._begin_content()
            else:
                count = min(self._remaining_bytes, len(rest))
                self._file.write(rest[:count])
                self._hash.update(rest[:count])
                self._remaining_bytes -= count
                if not self._remaining_bytes:
                    self._file.close()
                    self._end_content()
            rest = rest[count:]

    def close(self) -> None:
        """Keep the complete contents, and remove the rest."""
        try:
            if self._file is not None:
                self._file.close()
            self._commit()
        finally:
            shutil.rmtree(self._staging, ignore_errors=True)

    def _list_expected(self) -> dict[str, int] | None:
        manifest = self._store.read_manifest(self._digest)
        return None if manifest is None else dict(manifest.list_contents())

    def _begin_content(self) -> None:
        digest, self._remaining_bytes = FRAME_HEADER.unpack(self._header)
        self._header.clear()
        self._current, self._hash = digest.hex(), hashlib.sha256()
        if self._current == self._digest:
            is_expected = 0 < self._remaining_bytes <= MANIFEST_BYTES_MAX
        else:
            is_expected = (self._expected or {}).pop(self._current, None) == self._remaining_bytes
        if not is_expected:
            raise InvalidRequest("the upload has a file that its manifest does not list")
        self._file = (self._staging / self._current).open("wb")

    def _end_content(self) -> None:
        self._file = None
        if self._hash.hexdigest() != self._current:
            raise InvalidRequest("a file has changed while it was sent", hint="try again")
        if self._current == self._digest:
            manifest = parse_manifest((self._staging / self._digest).read_bytes())
            self._expected = dict(manifest.list_contents())
        self._complete.append(self._current)
        if self._current == self._digest or self._batch_bytes > _BATCH_BYTES:
            self._commit()

    def _commit(self) -> None:
        digests, self._complete, self._batch_bytes = self._complete, [], 0
        flush_files([self._staging / digest for digest in digests])
        directories = {kind: self._store.create(kind) for kind in ("manifests", "contents")}
        for digest in digests:
            kind = "manifests" if digest == self._digest else "contents"
            (self._staging / digest).rename(directories[kind] / digest)


def flush_files(paths: list[Path]) -> None:
    """Flush files of one file system: a few by themselves, as that does not wait for others."""
    for path in paths if len(paths) <= 32 else paths[:1]:
        with contextlib.ExitStack() as stack:
            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            (os.fsync if len(paths) <= 32 else sync_file_system)(descriptor)
