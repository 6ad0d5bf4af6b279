"""Reads `docker save` archives as streams, and leaves out the layers that a receiver has.

A *partial archive* has an image's config and `manifest.json`, but no files for some of its lowest
layers. A layer is identified by the digest of its uncompressed content (Docker's diff id), which is
the same in both image stores. Nothing is written to disk, and memory does not grow with the image.
"""

from __future__ import annotations

import contextlib
import json
import posixpath
import re
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import accumulate
from typing import Final

from dray.errors import FailedPrecondition, InvalidRequest
from dray.images import is_digest

ENTRIES_MAX: Final = 4_096
METADATA_BYTES_MAX: Final = 4 * 2**20  # of a manifest, a config or an extended header
CONFIGS_BYTES_MAX: Final = 8 * 2**20  # of all configs; an archive has one for each platform
CACHED_FILE_BYTES_MAX: Final = 8 * 2**20
CACHE_BYTES_MAX: Final = 32 * 2**20
KEEPALIVE_BYTES: Final = 16 * 2**20  # skipped between two empty chunks
_WITHHELD_BYTES: Final = 2 * tarfile.RECORDSIZE  # more than the end marker and its padding
_MANIFEST: Final = "manifest.json"
_PAX_SIZE_PATTERN: Final = re.compile(rb"(?:^|\n)[0-9]+ size=([0-9]{1,18})\n")


@dataclass(frozen=True, slots=True)
class ArchiveFile:
    """A regular file of an archive."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class ArchiveManifest:
    """The image in an archive.

    Attributes:
        config_file: The name of its config.
        layer_files: The names of its layers, the lowest first. A partial archive lacks some.
        layers: The digests that the config gives for them.
    """

    config_file: str
    layer_files: tuple[str, ...]
    layers: tuple[str, ...]


class ArchiveReader:
    """Reads an untrusted archive, file by file. Its methods raise `InvalidRequest`."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        """Expect the first header."""
        self._chunks = chunks
        self._buffer = memoryview(b"")
        self._entry_count = 0
        self._file = ArchiveFile("", 0)
        self._unread_bytes = 0  # of the current file
        self._json: bytearray | None = None  # the current file, if it may be a config
        self._manifest = b""
        self._configs: dict[str, bytes] = {}
        self._links: dict[str, str] = {}
        self._file_names: set[str] = set()

    async def next_file(self) -> ArchiveFile | None:
        """Skip to the next file other than `manifest.json`; None: the archive has ended."""
        while await self.read():
            continue
        await self._read_exactly(len(build_padding(self._file.size_bytes)))
        self._file, extended_size = ArchiveFile("", 0), None
        while entry := await self._read_header():
            name, size = posixpath.normpath(entry.name), extended_size or entry.size
            extended_size = None
            if entry.issym():  # older engines store a repeated layer as a link
                target = posixpath.join(posixpath.dirname(name), entry.linkname)
                self._links[name] = posixpath.normpath(target)
            elif entry.type == tarfile.XHDTYPE:  # has the size of a layer of 8 GiB or more
                match = _PAX_SIZE_PATTERN.search(await self._read_metadata(name, size))
                extended_size = int(match[1]) if match else None
            elif name == _MANIFEST:
                self._manifest = await self._read_metadata(name, size)
            elif not entry.isdir():
                self._file, self._unread_bytes = ArchiveFile(name, size), size
                self._file_names.add(name)
                return self._file
        return None

    async def read(self) -> bytes:
        """Return the next bytes of the current file; nothing at its end."""
        if not self._unread_bytes:
            return b""
        data = await self._read_some(self._unread_bytes)
        if self._unread_bytes == self._file.size_bytes <= METADATA_BYTES_MAX and data[:1] == b"{":
            self._json = bytearray()
        self._unread_bytes -= len(data)
        if self._json is not None:
            self._json += data
            if not self._unread_bytes:
                self._keep_if_config(bytes(self._json))
                self._json = None
        return data

    def parse_manifest(self) -> ArchiveManifest:
        """Return the archive's image, once `next_file` has returned None."""
        try:
            (image,) = json.loads(self._manifest)
            config_file = self._resolve(image["Config"])
            files = tuple(map(self._resolve, image["Layers"] or ()))
            layers = tuple(json.loads(self._configs[config_file])["rootfs"]["diff_ids"] or ())
            if len(files) == len(layers) <= ENTRIES_MAX and all(map(is_digest, layers)):
                return ArchiveManifest(config_file, files, layers)
        except ValueError, KeyError, TypeError, RecursionError:  # reported below
            pass
        raise InvalidRequest(
            "the archive does not contain exactly one complete image",
            hint="create it with `docker save IMAGE`",
        )

    def list_missing_files(self) -> frozenset[str]:
        """Return the files that the manifest names in vain, once `next_file` has returned None."""
        try:
            images = json.loads(self._manifest)
            paths = (path for item in images for path in (item["Config"], *(item["Layers"] or ())))
            return frozenset(map(self._resolve, paths)) - self._file_names
        except ValueError, KeyError, TypeError, RecursionError:
            return frozenset()

    def _resolve(self, path: str) -> str:
        name = posixpath.normpath(path)
        return self._links.get(name, name)

    def _keep_if_config(self, content: bytes) -> None:
        kept_bytes = sum(map(len, self._configs.values()))
        if b'"diff_ids"' in content and kept_bytes + len(content) <= CONFIGS_BYTES_MAX:
            self._configs[self._file.name] = content

    async def _read_header(self) -> tarfile.TarInfo | None:
        while await self._fill_buffer():
            self._entry_count += 1
            if self._entry_count > ENTRIES_MAX:
                raise InvalidRequest(f"the image archive has more than {ENTRIES_MAX} entries")
            block = await self._read_exactly(tarfile.BLOCKSIZE)
            if not any(block):
                continue
            with contextlib.suppress(tarfile.HeaderError):  # reported below
                entry = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
                if entry.size >= 0:
                    return entry
            raise InvalidRequest("the image archive is not an uncompressed tar file")
        return None

    async def _read_metadata(self, name: str, size_bytes: int) -> bytes:
        if size_bytes > METADATA_BYTES_MAX:
            raise InvalidRequest(f"{name!r} in the image archive is too large")
        return (await self._read_exactly(size_bytes + len(build_padding(size_bytes))))[:size_bytes]

    async def _read_exactly(self, size_bytes: int) -> bytes:
        data = bytearray()
        while len(data) < size_bytes:
            data += await self._read_some(size_bytes - len(data))
        return bytes(data)

    async def _read_some(self, bytes_max: int) -> bytes:
        if not await self._fill_buffer():
            raise InvalidRequest("the image archive is incomplete")
        data, self._buffer = self._buffer[:bytes_max], self._buffer[bytes_max:]
        return bytes(data)

    async def _fill_buffer(self) -> bool:
        """Return whether there is more input."""
        while not self._buffer:
            if (chunk := await anext(self._chunks, None)) is None:
                return False
            self._buffer = memoryview(chunk)
        return True


def compute_chain_ids(layers: Iterable[str]) -> list[str]:
    """Return for each layer its OCI chain id, which identifies it with all layers below it."""
    return list(
        accumulate(
            layers, lambda below, layer: f"sha256:{sha256(f'{below} {layer}'.encode()).hexdigest()}"
        )
    )


def count_held_layers(layers: Sequence[str], held_chains: Collection[str]) -> int:
    """Return how many of an image's lowest layers a receiver with these chain ids has."""
    chains = enumerate(compute_chain_ids(layers), 1)
    return max((count for count, chain in chains if chain in held_chains), default=0)


async def omit_held_layers(
    save: Callable[[], AsyncGenerator[bytes]], held_chains: Collection[str]
) -> AsyncGenerator[bytes]:
    """Yield an image's archive without the layers that the receiver has.

    Only the manifest, which may come last, tells which file is which layer. So the image is saved
    twice, unless the missing files are small enough to be kept from the first time. Empty chunks
    show progress while files are skipped.

    Args:
        save: Yields the whole archive.
        held_chains: The chain ids of the receiver's layers.

    Raises:
        FailedPrecondition: The engine left out a file that the receiver needs.
    """
    async with contextlib.aclosing(save()) as chunks:
        if not held_chains:
            async with contextlib.aclosing(pass_if_complete(chunks)) as checked:
                async for chunk in checked:
                    yield chunk
            return
        reader, cache, cached_bytes = ArchiveReader(chunks), dict[str, bytearray](), 0
        while file := await reader.next_file():
            if file.size_bytes <= min(CACHED_FILE_BYTES_MAX, CACHE_BYTES_MAX - cached_bytes):
                cached_bytes += file.size_bytes
                cache[file.name] = bytearray()
                while data := await reader.read():
                    cache[file.name] += data
            while await _skip_some(reader):
                yield b""
    manifest = reader.parse_manifest()
    held_count = count_held_layers(manifest.layers, held_chains)
    wanted = {manifest.config_file, *manifest.layer_files[held_count:]}
    _refuse_missing_files(wanted & reader.list_missing_files())
    if wanted <= cache.keys():
        for name in sorted(wanted):
            content = cache.pop(name)
            yield build_header(name, len(content)) + content + build_padding(len(content))
    else:
        cache.clear()
        async with (
            contextlib.aclosing(save()) as chunks,
            contextlib.aclosing(_select_files(ArchiveReader(chunks), wanted)) as selected,
        ):
            async for chunk in selected:
                yield chunk
    yield build_archive_end(manifest.config_file, manifest.layer_files)


async def pass_if_complete(chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield an archive unchanged, but its end only if no file is missing, so that none loads it.

    Raises:
        FailedPrecondition: One is missing. containerd's store would report such an image as loaded.
    """
    unsent = bytearray()

    async def record() -> AsyncGenerator[bytes]:
        async for chunk in chunks:
            unsent.extend(chunk)
            yield chunk

    async with contextlib.aclosing(record()) as recorded:
        reader = ArchiveReader(recorded)
        with contextlib.suppress(InvalidRequest):  # the receiver judges other formats
            while await reader.next_file():
                while await reader.read():
                    if len(unsent) > _WITHHELD_BYTES:
                        yield bytes(unsent[:-_WITHHELD_BYTES])
                        del unsent[:-_WITHHELD_BYTES]
            _refuse_missing_files(reader.list_missing_files())
    if unsent:
        yield bytes(unsent)
    async for chunk in chunks:
        yield chunk


def _refuse_missing_files(names: Collection[str]) -> None:
    # containerd downloads no layer that it has unpacked for another image, and exports without it.
    if names:
        raise FailedPrecondition(
            f"Docker exported an incomplete image: its store lacks {min(names)[:25]!r}",
            hint="on that host, run `ctr -n moby content fetch` with the full name of the image or "
            "its base; or build on another engine: `DOCKER_HOST=ssh://USER@NODE dray up --build`",
        )


async def _select_files(reader: ArchiveReader, names: Collection[str]) -> AsyncGenerator[bytes]:
    while file := await reader.next_file():
        if file.name in names:
            yield build_header(file.name, file.size_bytes)
            while data := await reader.read():
                yield data
            yield build_padding(file.size_bytes)
        while await _skip_some(reader):
            yield b""


async def _skip_some(reader: ArchiveReader) -> bool:
    """Skip about `KEEPALIVE_BYTES` of the current file; return False if it has ended before."""
    skipped_bytes = 0
    while skipped_bytes < KEEPALIVE_BYTES and (data := await reader.read()):
        skipped_bytes += len(data)
    return skipped_bytes >= KEEPALIVE_BYTES


def build_header(name: str, size_bytes: int) -> bytes:
    """Return the tar header of a regular file, in a format that allows any size."""
    entry = tarfile.TarInfo(name)
    entry.size = size_bytes
    return entry.tobuf(tarfile.GNU_FORMAT)


def build_padding(size_bytes: int) -> bytes:
    """Return the bytes that follow a file of this size."""
    return bytes(-size_bytes % tarfile.BLOCKSIZE)


def build_archive_end(config_file: str, layer_files: Sequence[str]) -> bytes:
    """Return a `manifest.json` without tags, and the end of the archive."""
    content = json.dumps([{"Config": config_file, "Layers": layer_files}]).encode()
    end = build_padding(len(content)) + bytes(2 * tarfile.BLOCKSIZE)
    return build_header(_MANIFEST, len(content)) + content + end
