"""Reads, verifies and unpacks a bundle, from its archive or from an unpacked directory.

Only regular files that the manifest lists are written, with dray's own modes and owner. The
digests detect damage; they do not prove who built the bundle. All functions block.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import os
import tarfile
from collections.abc import Callable, Iterator
from compression import zstd
from pathlib import Path
from typing import Final, NoReturn

from dray.bundle.manifest import (
    MANIFEST_BYTES_MAX,
    MANIFEST_NAME,
    Manifest,
    parse_manifest,
    render_manifest,
)
from dray.errors import FailedPrecondition, InvalidRequest, ResourceExhausted

CHUNK_BYTES: Final = 1024**2
HEADER_BYTES_MAX: Final = 1024**2  # between two files; `tarfile` keeps a header in memory

_Read = Callable[[int], bytes]
_Files = Iterator[tuple[str, _Read]]


def read_manifest(bundle: Path) -> Manifest:
    """Return the manifest of an archive or a directory, without reading the other files.

    Raises:
        InvalidRequest: It cannot be read, or is not a bundle.
    """
    with _open_bundle(bundle) as (manifest, _):
        return manifest


def verify_bundle(bundle: Path) -> Manifest:
    """Check every file of an archive or a directory against its manifest, and return that.

    Raises:
        InvalidRequest: It cannot be read, is not a bundle, or is damaged.
    """
    with _open_bundle(bundle) as (manifest, files):
        for path, read in files:
            for _ in _read_verified(bundle, manifest, path, read):
                pass
        return manifest


def unpack_bundle(bundle: Path, destination: Path) -> Manifest:
    """Verify an archive or a directory while writing its files to a new directory.

    Args:
        bundle: The archive, or the directory that has `bundle.json`.
        destination: Gets `bundle.json`, `bin` and so on. The caller removes it after a failure.

    Raises:
        InvalidRequest: It cannot be read, is not a bundle, or is damaged.
        ResourceExhausted: The disk is full.
        FailedPrecondition: The destination exists or cannot be written.
    """
    with _open_bundle(bundle) as (manifest, files):
        with _translate_write_errors(destination):
            destination.mkdir()
            destination.chmod(0o755)
        for path, read in files:
            mode = 0o755 if manifest.files[path].is_executable else 0o644
            _write_file(destination / path, _read_verified(bundle, manifest, path, read), mode)
        _write_file(destination / MANIFEST_NAME, iter([render_manifest(manifest)]), 0o644)
        return manifest


class _LimitedReader(io.RawIOBase):
    """Decompressed data, of which only `remaining_bytes` may be read."""

    def __init__(self, read: _Read) -> None:
        self._read = read
        self.remaining_bytes = HEADER_BYTES_MAX

    def read(self, size: int = -1) -> bytes:
        data = self._read(size)
        self.remaining_bytes -= len(data)
        if self.remaining_bytes < 0:
            raise tarfile.ReadError("it has data that belongs to no file")
        return data


@contextlib.contextmanager
def _open_bundle(bundle: Path) -> Iterator[tuple[Manifest, _Files]]:
    """Yield the manifest, and an iterator that yields each of its files exactly once."""
    with _translate_read_errors(bundle), contextlib.ExitStack() as stack:
        if bundle.is_dir():
            with (bundle / MANIFEST_NAME).open("rb") as file:
                manifest = parse_manifest(file.read(MANIFEST_BYTES_MAX), str(bundle))
            yield manifest, _read_directory(bundle, manifest)
            return
        reader = _LimitedReader(stack.enter_context(zstd.ZstdFile(bundle)).read)
        archive = stack.enter_context(tarfile.open(fileobj=reader, mode="r|"))
        first = archive.next()
        if first is None or not first.isreg() or first.name.partition("/")[2] != MANIFEST_NAME:
            raise InvalidRequest(
                f"{bundle} is not a bundle of dray: it does not begin with {MANIFEST_NAME}",
                hint="name a file such as dray-VERSION-linux-amd64.tar.zst",
            )
        read = _open_member(archive, reader, first)
        manifest = parse_manifest(read(MANIFEST_BYTES_MAX), str(bundle))
        if first.name != f"{manifest.version}/{MANIFEST_NAME}":
            _refuse(bundle, f"its directory is not named {manifest.version}")
        yield manifest, _read_archive(bundle, archive, reader, manifest)


def _read_directory(directory: Path, manifest: Manifest) -> _Files:
    for path in manifest.files:
        if not (directory / path).is_file():
            _refuse(directory, f"{path} is missing")
        with (directory / path).open("rb") as file:
            yield path, file.read


def _read_archive(
    bundle: Path, archive: tarfile.TarFile, reader: _LimitedReader, manifest: Manifest
) -> _Files:
    expected = {f"{manifest.version}/{path}": path for path in manifest.files}
    while member := archive.next():
        path = expected.pop(member.name, None)
        if path is None or not member.isreg():
            _refuse(bundle, f"{member.name!r:.200} is not a file of its manifest")
        yield path, _open_member(archive, reader, member)
    while reader.read(CHUNK_BYTES):  # zstd's checksum comes last
        pass
    if expected:
        _refuse(bundle, f"{min(expected.values())} is missing")


def _open_member(
    archive: tarfile.TarFile, reader: _LimitedReader, member: tarfile.TarInfo
) -> _Read:
    reader.remaining_bytes = member.size + HEADER_BYTES_MAX
    file = archive.extractfile(member)
    assert file is not None, member.name
    return file.read


def _read_verified(bundle: Path, manifest: Manifest, path: str, read: _Read) -> Iterator[bytes]:
    expected, digest, size_bytes = manifest.files[path], hashlib.sha256(), 0
    with _translate_read_errors(bundle):
        while size_bytes <= expected.size_bytes and (chunk := read(CHUNK_BYTES)):
            digest.update(chunk)
            size_bytes += len(chunk)
            yield chunk
    if (size_bytes, digest.hexdigest()) != (expected.size_bytes, expected.sha256):
        _refuse(bundle, f"{path} does not match its checksum")


def _write_file(path: Path, chunks: Iterator[bytes], mode: int) -> None:
    with _translate_write_errors(path):
        _make_directory(path.parent)
        with path.open("xb") as file:
            os.fchmod(file.fileno(), mode)
            file.writelines(chunks)


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir()
        path.chmod(0o755)  # regardless of the umask


@contextlib.contextmanager
def _translate_read_errors(bundle: Path) -> Iterator[None]:
    try:
        yield
    except EOFError:
        _refuse(bundle, "it is truncated")
    except (zstd.ZstdError, tarfile.TarError, ValueError, RecursionError) as error:
        _refuse(bundle, str(error))
    except OSError as error:
        raise InvalidRequest(f"cannot read {error.filename or bundle}: {error.strerror}") from error


@contextlib.contextmanager
def _translate_write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"cannot write {path}: {error.strerror}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise ResourceExhausted(message, hint="free some space on its disk") from error
        raise FailedPrecondition(message) from error


def _refuse(bundle: Path, problem: str) -> NoReturn:
    raise InvalidRequest(
        f"{bundle} is damaged or not a bundle of dray: {problem}",
        hint="download or copy it again, and compare it with SHA256SUMS",
    )
