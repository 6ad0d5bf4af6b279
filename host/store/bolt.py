"""Reads and replaces small buckets of a stopped etcd's database, a bbolt file of format 2.

A commit works as bbolt's own do: it writes new pages past the last one in use, syncs, and then
writes the older of the two meta pages. An interrupted commit leaves the database as it was.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from dray.errors import FailedPrecondition

# bbolt writes its structures in the host's byte order.
_PAGE_HEADER: Final = struct.Struct("=QHHI")  # id, type, element count, further pages
_LEAF_ELEMENT: Final = struct.Struct("=IIII")  # flags, offset of the key, key size, value size
_BRANCH_ELEMENT: Final = struct.Struct("=IIQ")  # offset of the key, key size, child page
_BUCKET_HEADER: Final = struct.Struct("=QQ")  # root page (0: the page follows), sequence
_META: Final = struct.Struct("=IIIIQQQQQ")
_CHECKSUM: Final = struct.Struct("=Q")

_BRANCH_PAGE: Final = 0x01
_LEAF_PAGE: Final = 0x02
_META_PAGE: Final = 0x04
_BUCKET_ELEMENT: Final = 0x01
_MAGIC: Final = 0xED0CDAED
_FORMAT: Final = 2
_NO_FREELIST: Final = 2**64 - 1  # bbolt then finds the free pages itself, as etcd has it do anyway
_PAGE_SIZES: Final = (4_096, 8_192, 16_384, 32_768, 65_536)
ELEMENTS_MAX: Final = 65_535  # of a bucket, which is written as one page
DEPTH_MAX: Final = 8  # ends a cycle in a damaged file


class _Meta(NamedTuple):
    magic: int
    format: int
    page_size: int
    flags: int
    root_page: int
    sequence: int
    freelist_page: int
    page_count: int
    transaction_id: int


class _Element(NamedTuple):
    key: bytes
    value: bytes
    flags: int = 0


@contextlib.contextmanager
def open_database(path: Path) -> Iterator[BoltDatabase]:
    """Open a database and hold the lock that etcd takes on it.

    Raises:
        FailedPrecondition: etcd has it open, or it is damaged; also from the methods.
        OSError: It cannot be read or written.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FailedPrecondition(f"etcd is running with {path}") from None
        yield BoltDatabase(descriptor, path)
    except struct.error as error:
        raise FailedPrecondition(f"{path} is damaged: {error}") from error
    finally:
        os.close(descriptor)


class BoltDatabase:
    """An open database; see `open_database`."""

    def __init__(self, descriptor: int, path: Path) -> None:
        """Find the newest complete transaction."""
        self._descriptor = descriptor
        self._path = path
        first = self._read_meta(0)
        offsets = (first.page_size,) if first else _PAGE_SIZES
        metas = [meta for meta in (first, *map(self._read_meta, offsets)) if meta is not None]
        if not metas:
            raise self._damaged_error("it has no valid meta page")
        self._meta = max(metas, key=lambda meta: meta.transaction_id)
        if os.fstat(descriptor).st_size < self._meta.page_count * self._meta.page_size:
            raise self._damaged_error("it is truncated")

    def read_bucket(self, name: bytes) -> dict[bytes, bytes]:
        """Return a top-level bucket's values by key; empty if there is no such bucket."""
        bucket = self._read_root().get(name)
        if bucket is None:
            return {}
        root_page, _ = _BUCKET_HEADER.unpack_from(bucket.value)
        page = self._read_page(root_page) if root_page else bucket.value[_BUCKET_HEADER.size :]
        return {element.key: element.value for element in self._walk(page)}

    def replace_buckets(self, buckets: Mapping[bytes, Mapping[bytes, bytes]]) -> None:
        """Replace the contents of top-level buckets, or create them, in one transaction."""
        meta, root = self._meta, self._read_root()
        pages = bytearray()

        def append_leaf(elements: list[_Element]) -> int:
            if len(elements) > ELEMENTS_MAX:
                raise self._damaged_error(f"a bucket has more than {ELEMENTS_MAX} keys")
            page_id = meta.page_count + len(pages) // meta.page_size
            pages.extend(_encode_leaf(page_id, sorted(elements), meta.page_size))
            return page_id

        for name, values in buckets.items():
            page_id = append_leaf([_Element(key, value) for key, value in values.items()])
            root[name] = _Element(name, _BUCKET_HEADER.pack(page_id, 0), _BUCKET_ELEMENT)
        root_page = append_leaf(list(root.values()))
        self._write_and_sync(bytes(pages), meta.page_count)

        committed = meta._replace(
            root_page=root_page,
            freelist_page=_NO_FREELIST,
            page_count=meta.page_count + len(pages) // meta.page_size,
            transaction_id=meta.transaction_id + 1,
        )
        meta_page, fields = committed.transaction_id % 2, _META.pack(*committed)
        header = _PAGE_HEADER.pack(meta_page, _META_PAGE, 0, 0)
        self._write_and_sync(header + fields + _CHECKSUM.pack(_hash_fnv1a(fields)), meta_page)
        self._meta = committed

    def _read_meta(self, offset: int) -> _Meta | None:
        data = os.pread(self._descriptor, _META.size + _CHECKSUM.size, offset + _PAGE_HEADER.size)
        fields = data[: _META.size]
        if data[_META.size :] != _CHECKSUM.pack(_hash_fnv1a(fields)):
            return None
        meta = _Meta(*_META.unpack(fields))
        return meta if (meta.magic, meta.format) == (_MAGIC, _FORMAT) else None

    def _read_root(self) -> dict[bytes, _Element]:
        return {bucket.key: bucket for bucket in self._walk(self._read_page(self._meta.root_page))}

    def _read_page(self, page_id: int) -> bytes:
        size = self._meta.page_size
        if page_id < self._meta.page_count:
            header = os.pread(self._descriptor, _PAGE_HEADER.size, page_id * size)
            stored_id, _, _, further_pages = _PAGE_HEADER.unpack(header)
            if stored_id == page_id and page_id + further_pages < self._meta.page_count:
                return os.pread(self._descriptor, (1 + further_pages) * size, page_id * size)
        raise self._damaged_error(f"page {page_id} is invalid")

    def _walk(self, page: bytes, depth: int = 0) -> Iterator[_Element]:
        """Yield the leaf elements of the tree below a page."""
        page_id, page_type, count, _ = _PAGE_HEADER.unpack_from(page)
        if page_type not in (_BRANCH_PAGE, _LEAF_PAGE) or depth > DEPTH_MAX:
            raise self._damaged_error(f"page {page_id} is invalid")
        for number in range(count):
            offset = _PAGE_HEADER.size + number * _LEAF_ELEMENT.size  # both kinds have this size
            if page_type == _BRANCH_PAGE:
                _, _, child = _BRANCH_ELEMENT.unpack_from(page, offset)
                yield from self._walk(self._read_page(child), depth + 1)
            else:
                flags, key_offset, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, offset)
                key, value = struct.unpack_from(
                    f"{key_size}s{value_size}s", page, offset + key_offset
                )
                yield _Element(key, value, flags)

    def _write_and_sync(self, data: bytes, page_id: int) -> None:
        with open(self._descriptor, "r+b", closefd=False) as file:
            file.seek(page_id * self._meta.page_size)
            file.write(data)
        os.fsync(self._descriptor)

    def _damaged_error(self, reason: str) -> FailedPrecondition:
        return FailedPrecondition(f"{self._path} is damaged: {reason}")


def _encode_leaf(page_id: int, elements: list[_Element], page_size: int) -> bytes:
    """Return a leaf with sorted elements, padded to whole pages."""
    table, contents = bytearray(), bytearray()
    for number, (key, value, flags) in enumerate(elements):
        key_offset = (len(elements) - number) * _LEAF_ELEMENT.size + len(contents)
        table += _LEAF_ELEMENT.pack(flags, key_offset, len(key), len(value))
        contents += key + value
    further_pages = (_PAGE_HEADER.size + len(table) + len(contents) - 1) // page_size
    header = _PAGE_HEADER.pack(page_id, _LEAF_PAGE, len(elements), further_pages)
    return (header + table + contents).ljust((1 + further_pages) * page_size, b"\0")


def _hash_fnv1a(data: bytes) -> int:
    digest = 0xCBF29CE484222325
    for byte in data:
        digest = (digest ^ byte) * 0x100000001B3 % 2**64
    return digest
