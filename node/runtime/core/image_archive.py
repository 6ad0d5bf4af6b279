"""Rewrites an untrusted `docker save` archive so that loading it cannot set any image name.

An archive can name images in `manifest.json`, `repositories` and `index.json`, and the two image
stores read different ones. So no header of the input is passed on: its files get numbers for names,
and a new manifest without tags comes last. An archive that is cut short therefore loads nothing.
"""

from __future__ import annotations

import json
import posixpath
import tarfile
from typing import Final

from dray.errors import InvalidRequest

__all__ = ["ArchiveRewriter"]

ENTRIES_MAX: Final = 4_096
MANIFEST_BYTES_MAX: Final = 1_048_576
_FILE_BYTES_MAX: Final = 8**11 - 1  # of a plain tar header
_MANIFEST: Final = "manifest.json"


class ArchiveRewriter:
    """Rewrites one archive as it streams by. Its methods raise `InvalidRequest`."""

    def __init__(self) -> None:
        """Expect the first header."""
        self._header = bytearray()
        self._manifest = bytearray()
        self._manifest_bytes = 0
        self._is_in_manifest = False
        self._remaining_bytes = 0  # of the current file, with its padding
        self._entry_count = 0
        self._new_names: dict[str, str] = {}
        self._links: dict[str, str] = {}

    def feed(self, chunk: bytes) -> bytes:
        """Return the output for the next bytes of the input."""
        output, rest = bytearray(), memoryview(chunk)
        while rest:
            size = self._remaining_bytes or tarfile.BLOCKSIZE - len(self._header)
            part, rest = rest[:size], rest[size:]
            if self._remaining_bytes:
                self._remaining_bytes -= len(part)
                (self._manifest if self._is_in_manifest else output).extend(part)
                continue
            self._header += part
            if len(self._header) == tarfile.BLOCKSIZE:
                output += self._begin_entry(bytes(self._header))
                self._header.clear()
        return bytes(output)

    def finish(self) -> bytes:
        """Return the end of the output, with the manifest."""
        if self._remaining_bytes or self._header:
            raise InvalidRequest("the image archive is incomplete")
        try:
            (image,) = json.loads(self._manifest[: self._manifest_bytes])
            layers = [self._rename(layer) for layer in image["Layers"] or ()]
            content = json.dumps([{"Config": self._rename(image["Config"]), "Layers": layers}])
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise InvalidRequest(
                "the archive does not contain exactly one complete image",
                hint="create it with `docker save IMAGE`",
            ) from error
        padding = bytes(-len(content) % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)
        return _build_header(_MANIFEST, len(content)) + content.encode() + padding

    def _begin_entry(self, block: bytes) -> bytes:
        self._entry_count += 1
        if self._entry_count > ENTRIES_MAX:
            raise InvalidRequest(f"the image archive has more than {ENTRIES_MAX} entries")
        if not any(block):
            return b""
        try:
            entry = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise InvalidRequest("the image archive is not an uncompressed tar file") from error
        name = posixpath.normpath(entry.name)
        if entry.issym():  # older engines store a repeated layer as a link
            target = posixpath.join(posixpath.dirname(name), entry.linkname)
            self._links[name] = posixpath.normpath(target)
        if entry.issym() or entry.isdir():
            return b""
        self._is_in_manifest = name == _MANIFEST
        if not 0 <= entry.size <= (MANIFEST_BYTES_MAX if self._is_in_manifest else _FILE_BYTES_MAX):
            raise InvalidRequest(f"{name!r} in the image archive is too large")
        self._remaining_bytes = entry.size + -entry.size % tarfile.BLOCKSIZE
        if self._is_in_manifest:
            self._manifest, self._manifest_bytes = bytearray(), entry.size
            return b""
        self._new_names[name] = str(self._entry_count)
        return _build_header(self._new_names[name], entry.size)

    def _rename(self, path: str) -> str:
        name = posixpath.normpath(path)
        return self._new_names[self._links.get(name, name)]


def _build_header(name: str, size_bytes: int) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = size_bytes
    return entry.tobuf(tarfile.USTAR_FORMAT)
