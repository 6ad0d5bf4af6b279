"""Packs the files of a bundle into an archive; the same files always give the same bytes."""

from __future__ import annotations

import tarfile
from collections.abc import Callable, Iterator
from compression import zstd
from pathlib import Path
from typing import Final

from dray.bundle.manifest import MANIFEST_NAME, Manifest, render_manifest

FAST_LEVEL: Final = 3
CHUNK_BYTES: Final = 512 * 1024
_WINDOW_LOG: Final = 26  # 64 MiB, which a host needs to unpack it; the two etcd servers share much
_FILE_TIME_UNIX_S: Final = 1_767_225_600  # 2026-01-01: tar warns about 1970, and about the future


def pack_bundle(
    manifest: Manifest, locate: Callable[[str], Path], level: int = FAST_LEVEL
) -> Iterator[bytes]:
    """Yield an archive in chunks of at most `CHUNK_BYTES`. Blocks.

    Args:
        locate: Returns the file for a path of the manifest.
        level: zstd's compression level.

    Raises:
        OSError: A file cannot be read.
    """
    parameter = zstd.CompressionParameter
    options: dict[int, int] = {
        parameter.compression_level: level,
        parameter.checksum_flag: 1,
        parameter.enable_long_distance_matching: 1,
        parameter.window_log: _WINDOW_LOG,
    }
    compressor, pending = zstd.ZstdCompressor(options=options), b""
    for data in _write_tar(manifest, locate):
        pending += compressor.compress(data)
        while len(pending) >= CHUNK_BYTES:
            yield pending[:CHUNK_BYTES]
            pending = pending[CHUNK_BYTES:]
    yield from filter(None, (pending, compressor.flush()))


def _write_tar(manifest: Manifest, locate: Callable[[str], Path]) -> Iterator[bytes]:
    def render_header(name: str, size_bytes: int, mode: int) -> bytes:
        member = tarfile.TarInfo(f"{manifest.version}/{name}")
        member.size, member.mode, member.mtime = size_bytes, mode, _FILE_TIME_UNIX_S
        return member.tobuf(tarfile.GNU_FORMAT)

    text = render_manifest(manifest)
    yield render_header(MANIFEST_NAME, len(text), 0o644) + text
    yield bytes(-len(text) % tarfile.BLOCKSIZE)
    for name, entry in manifest.files.items():
        yield render_header(name, entry.size_bytes, 0o755 if entry.is_executable else 0o644)
        with locate(name).open("rb") as file:
            while data := file.read(CHUNK_BYTES):
                yield data
        yield bytes(-entry.size_bytes % tarfile.BLOCKSIZE)
    yield bytes(tarfile.RECORDSIZE)
