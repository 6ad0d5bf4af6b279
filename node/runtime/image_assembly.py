"""Turns an untrusted, possibly partial `docker save` archive into one that is safe to load.

An engine takes a layer that it has for granted, whatever file the archive offers for it. So every
layer is verified here, and one may be missing only if an image that the sender may use has it.

An archive can name images in `manifest.json`, `repositories` and `index.json`, and the two image
stores read different ones. So no header of the input is passed on: its files get new names, and a
new manifest without tags comes last. An archive that is refused or cut short loads nothing.
"""

from __future__ import annotations

import asyncio
import uuid
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from compression import zstd
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, TypeAlias

from dray.errors import DrayError, InvalidRequest
from dray.image_archive import (
    ArchiveReader,
    build_archive_end,
    build_header,
    build_padding,
    compute_chain_ids,
    count_held_layers,
)
from dray.images import abbreviate_digests
from dray.node.runtime.interface import LocalLayers

DECOMPRESSED_CHUNK_BYTES: Final = 1_048_576
_GZIP_MAGIC: Final = b"\x1f\x8b\x08"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"

_ImageSaver: TypeAlias = Callable[[str], AbstractAsyncContextManager[AsyncIterator[bytes]]]


@dataclass(frozen=True, slots=True)
class _CopiedFile:
    """A file in the output, with the digest of its uncompressed content."""

    name: str
    digest: str


class ImageAssembler:
    """Rewrites one archive as it streams by.

    Attributes:
        layers: The digests of the image's layers, once all are verified; None before.
    """

    def __init__(self, bases: Sequence[LocalLayers], save_image: _ImageSaver | None) -> None:
        """Set where omitted layers come from.

        Args:
            bases: The local images whose layers an archive may omit.
            save_image: Reads one of them by its id. None: the engine needs no file for a layer
                that it has, as with the classic image store.
        """
        self.layers: tuple[str, ...] | None = None
        self._bases = bases
        self._save_image = save_image

    async def assemble(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the archive for the engine.

        Raises:
            InvalidRequest: The input is malformed, or a layer is corrupt or missing.
        """
        reader, files = ArchiveReader(chunks), dict[str, _CopiedFile]()
        async with aclosing(_copy_files(reader, files)) as output:
            async for chunk in output:
                yield chunk
        manifest = reader.parse_manifest()
        layer_files = [files.get(name) for name in manifest.layer_files]
        omitted_count = max((n for n, file in enumerate(layer_files, 1) if not file), default=0)
        if omitted_count:
            base = self._find_base(manifest.layers[:omitted_count])
            held = [_CopiedFile("omitted", digest) for digest in base.layers]
            if self._save_image is not None:
                async with aclosing(_copy_base(self._save_image, base, held)) as output:
                    async for chunk in output:
                        yield chunk
            layer_files[:omitted_count] = held[:omitted_count]
        names = []
        for digest, file in zip(manifest.layers, layer_files, strict=True):
            if file is None or file.digest != digest:
                raise InvalidRequest(f"layer {abbreviate_digests(digest)} has another digest")
            names.append(file.name)
        self.layers = manifest.layers
        yield build_archive_end(files[manifest.config_file].name, names)

    def _find_base(self, layers: tuple[str, ...]) -> LocalLayers:
        """Return the local image with the fewest layers that begins with these."""
        top = compute_chain_ids(layers)[-1:]
        matches = [base for base in self._bases if count_held_layers(base.layers, top)]
        if not matches:
            raise InvalidRequest(f"the archive lacks layer {abbreviate_digests(layers[-1])}")
        return min(matches, key=lambda base: len(base.layers))


async def _copy_base(
    save_image: _ImageSaver, base: LocalLayers, layer_files: list[_CopiedFile]
) -> AsyncGenerator[bytes]:
    """Yield the files of a local image, and replace `layer_files` with those of its layers."""
    files: dict[str, _CopiedFile] = {}
    try:
        async with save_image(base.image_id) as chunks:
            reader = ArchiveReader(chunks)
            async with aclosing(_copy_files(reader, files)) as output:
                async for chunk in output:
                    yield chunk
        names = reader.parse_manifest().layer_files
    except DrayError as error:
        raise InvalidRequest(f"cannot read the layers of a local image: {error.message}") from error
    if len(names) != len(layer_files) or not files.keys() >= set(names):
        raise InvalidRequest("the engine no longer has all layers of a local image")
    layer_files[:] = [files[name] for name in names]


async def _copy_files(
    reader: ArchiveReader, files: dict[str, _CopiedFile]
) -> AsyncGenerator[bytes]:
    """Yield an archive's files under new names, and add them to `files` by their old ones."""
    while file := await reader.next_file():
        # Unique, since containerd would resume an interrupted write of the same name.
        name, digest = uuid.uuid4().hex, _LayerDigest()
        yield build_header(name, file.size_bytes)
        while data := await reader.read():
            await digest.update(data)
            yield data
        yield build_padding(file.size_bytes)
        files[file.name] = _CopiedFile(name, digest.finish())


class _LayerDigest:
    """Hashes a file; one in gzip or zstd, as containerd stores layers, after decompression."""

    def __init__(self) -> None:
        self._hash = sha256()
        self._head = b""
        self._decompressor: Any = None
        self._is_corrupt = False

    async def update(self, data: bytes) -> None:
        if len(self._head) < len(_ZSTD_MAGIC):
            self._head = data = self._head + data
            if len(data) < len(_ZSTD_MAGIC):
                return
        if not self._head.startswith((_GZIP_MAGIC, _ZSTD_MAGIC)):
            self._hash.update(data)
        elif not self._is_corrupt:
            try:
                await self._decompress(data)
            except zlib.error, zstd.ZstdError:
                self._is_corrupt = True

    async def _decompress(self, data: bytes) -> None:
        is_gzip, has_more = self._head.startswith(_GZIP_MAGIC), True
        while has_more:
            if self._decompressor is None or self._decompressor.eof:  # a file may have many frames
                self._decompressor = zlib.decompressobj(31) if is_gzip else zstd.ZstdDecompressor()
            output = self._decompressor.decompress(data, DECOMPRESSED_CHUNK_BYTES)
            self._hash.update(output)
            if self._decompressor.eof:
                data = self._decompressor.unused_data
                has_more = bool(data)
            else:
                data = self._decompressor.unconsumed_tail if is_gzip else b""
                has_more = len(output) == DECOMPRESSED_CHUNK_BYTES
            await asyncio.sleep(0)  # a small chunk can expand to gigabytes

    def finish(self) -> str:
        """Return the digest; empty if the file cannot be decompressed."""
        if len(self._head) < len(_ZSTD_MAGIC):
            self._hash.update(self._head)
        return "" if self._is_corrupt else f"sha256:{self._hash.hexdigest()}"
