"""Writes and reads the file of an archived log. All functions that take a path block.

A file is a sequence of blocks, each of two Zstandard frames (RFC 8878): a skippable one with a
header and the lines' times and flags, then one with their text. So `zstd -dc` prints the plain log,
and a search reads only the text of the blocks in its time range.

The rows are followed by those of the task's secrets that the block's text contains, one per line,
so that quotes can hide them after the task is gone.
"""

from __future__ import annotations

import os
import struct
import time
from collections import deque
from collections.abc import Iterable, Sequence
from compression import zstd
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.daemon.log_search import LinePattern
from dray.node.runtime.interface import LogChunk, LogQuery, LogStream
from dray.utils.secret_text import hide_known_values

BLOCK_BYTES: Final = 256 * 1024  # of text; the last line may exceed it
BLOCK_LINES_MAX: Final = 4_096
_READ_TURN_S: Final = 0.05  # after which a search can be cancelled, and others get the thread
_SKIPPABLE_MAGIC: Final = 0x184D2A50
_FRAME_HEADER_BYTES: Final = 8
# Magic, size of the rest of the frame, earliest and latest time, size of the text's frame.
_HEADER: Final = struct.Struct("<IIqqI")
_ROW: Final = struct.Struct("<q??")  # time, is on stderr, is partial


@dataclass(frozen=True, slots=True)
class Block:
    """Where a block's compressed rows and text are in its file."""

    offset: int
    rows_bytes: int
    text_bytes: int


def join_lines(chunks: Sequence[LogChunk]) -> bytes:
    """Return the text of chunks, one line each."""
    return b"".join([chunk.data.replace(b"\n", b" ") + b"\n" for chunk in chunks])


def append_block(path: Path, chunks: Sequence[LogChunk], secrets: Iterable[str] = ()) -> int:
    """Append lines to a file, and return its size; note which of the secrets they contain."""
    options: dict[int, int] = {zstd.CompressionParameter.checksum_flag: 1}
    table = [_ROW.pack(c.unix_ns, c.stream is LogStream.STDERR, c.partial) for c in chunks]
    plain = join_lines(chunks)
    values = (secret.encode(errors="replace") for secret in secrets)
    table += [value + b"\n" for value in values if value in plain]
    rows = zstd.compress(b"".join(table), options=options)
    text = zstd.compress(plain, options=options)
    times = [chunk.unix_ns for chunk in chunks]
    frame_bytes = _HEADER.size - _FRAME_HEADER_BYTES + len(rows)
    header = _HEADER.pack(_SKIPPABLE_MAGIC, frame_bytes, min(times), max(times), len(text))
    with path.open("ab") as file:
        file.write(header + rows + text)
        return file.tell()


def list_blocks(path: Path, query: LogQuery) -> deque[Block]:
    """Return the blocks that may have lines in a query's time range.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is damaged.
    """
    blocks: deque[Block] = deque()
    offset = 0
    with path.open("rb", buffering=0) as file:
        while header := os.pread(file.fileno(), _HEADER.size, offset):
            magic, frame_bytes, first_ns, last_ns, text_bytes = _HEADER.unpack(
                header.ljust(_HEADER.size, b"\0")
            )
            rows_bytes = frame_bytes + _FRAME_HEADER_BYTES - _HEADER.size
            if magic != _SKIPPABLE_MAGIC or not 0 < rows_bytes <= rows_bytes + text_bytes < 2**23:
                raise ValueError("its file is damaged")
            if _overlaps(query, first_ns, last_ns):
                blocks.append(Block(offset + _HEADER.size, rows_bytes, text_bytes))
            offset += _HEADER.size + rows_bytes + text_bytes
    return blocks


def read_next_lines(
    path: Path,
    blocks: deque[Block],
    query: LogQuery,
    pattern: LinePattern | None,
    *,
    hides_secrets: bool = False,
) -> tuple[Block, list[LogChunk]]:
    """Take blocks until one has selected lines, or for a moment; return the last, with its lines.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is damaged.
    """
    until_s = time.monotonic() + _READ_TURN_S
    with path.open("rb", buffering=0) as file:
        while True:
            block = blocks.popleft()
            try:
                chunks = _read_block(file.fileno(), block, query, pattern, hides_secrets)
            except zstd.ZstdError as error:
                raise ValueError("its file is damaged") from error
            if chunks or not blocks or time.monotonic() > until_s:
                return block, chunks


def _read_block(
    descriptor: int, block: Block, query: LogQuery, pattern: LinePattern | None, hides_secrets: bool
) -> list[LogChunk]:
    text = zstd.decompress(os.pread(descriptor, block.text_bytes, block.offset + block.rows_bytes))
    indexes = range(text.count(b"\n")) if pattern is None else pattern.find_lines(text)
    if not indexes:
        return []
    rows = zstd.decompress(os.pread(descriptor, block.rows_bytes, block.offset))
    if hides_secrets:
        secrets = rows[text.count(b"\n") * _ROW.size :].decode(errors="replace")
        text = hide_known_values(text, secrets.splitlines())
    lines, chunks = text.split(b"\n", indexes[-1] + 1), []
    for index in indexes:
        unix_ns, is_stderr, is_partial = _ROW.unpack_from(rows, index * _ROW.size)
        if _overlaps(query, unix_ns, unix_ns):
            stream = LogStream.STDERR if is_stderr else LogStream.STDOUT
            # The next part of a matching line may not match.
            chunks.append(LogChunk(stream, unix_ns, lines[index], is_partial and pattern is None))
    return chunks


def _overlaps(query: LogQuery, first_ns: int, last_ns: int) -> bool:
    since_ns, until_ns = query.since_unix_ns, query.until_unix_ns
    return (since_ns is None or last_ns > since_ns) and (until_ns is None or first_ns <= until_ns)
