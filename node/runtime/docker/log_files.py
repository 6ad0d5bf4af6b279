"""Reads the files of a `json-file` log, to search it and for lines that the engine does not send.

A full disk leaves half a record in such a file, and a power cut leaves zeros. The engine stops
there, or skips an arbitrary number of lines. These functions block; a file that cannot be read
counts as empty, except in a search.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import json
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO, Final

from dray.errors import FailedPrecondition
from dray.node.runtime.docker.core.answers import parse_rfc3339_ns
from dray.node.runtime.interface import LogQuery, LogStream

BLOCK_BYTES: Final = 256 * 1024  # two records of 16 KiB, even if all their bytes are escaped
_RECORD_START: Final = b'{"log":"'  # quotes within a record's text are escaped
_UNREADABLE_MESSAGE: Final = "its log file is damaged, or was rotated during the search"


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A line with its newline, or a part of one."""

    stream: LogStream
    unix_ns: int
    data: bytes
    follows_damage: bool = False


@dataclass(frozen=True, slots=True)
class LogExtent:
    """What a log's files hold, to check the engine's response against.

    Attributes:
        end_unix_ns: The time of the last record; 0: unknown.
        damage_unix_ns: The time of the first record after damage; infinite: there is none.
    """

    end_unix_ns: int = 0
    damage_unix_ns: float = math.inf


@dataclass(frozen=True, slots=True)
class _Block:
    file: BinaryIO
    start: int
    size_bytes: int


def scan_log(path: str, since_unix_ns: int, tail: int | None) -> LogExtent:
    """Find a log's end, and damage within its last `tail` records after a time."""
    end_ns = _read_last_unix_ns(path)
    blocks = _read_blocks(path, since_unix_ns, tail)
    for batch in _parse_blocks(blocks, skips_intact=True):
        for record in batch:
            if record.follows_damage and record.unix_ns > since_unix_ns:
                return LogExtent(max(end_ns, record.unix_ns), record.unix_ns)
    return LogExtent(end_ns)


def read_records(path: str, since_unix_ns: int, tail: int | None) -> Iterator[list[LogRecord]]:
    """Yield batches of a log's last `tail` records, from shortly before a time.

    Compressed files are left out, and count as damage.
    """
    return _parse_blocks(_read_blocks(path, since_unix_ns, tail), skips_intact=False)


def find_start(path: str, until_unix_ns: int, count: int) -> int:
    """Return a time after which a log has at least `count` records up to another; 0: its start.

    It searches backwards, and parses one record of each block.
    """
    found: int | None = None  # until a block begins early enough
    # The file is rotated away, or not readable from here.
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        for file in _open_files(path, stack):
            for end in range(os.fstat(file.fileno()).st_size, 0, -BLOCK_BYTES):
                start = max(0, end - BLOCK_BYTES)
                rest = os.pread(file.fileno(), end - start, start).partition(b"\n")[2]
                record = _parse_record(rest.partition(b"\n")[0])
                if record is None or record.unix_ns > until_unix_ns:
                    continue
                # Most records of the first such block may be too late.
                found = 0 if found is None else found + rest.count(b"\n" + _RECORD_START)
                if found > count:
                    return record.unix_ns - 1
    return 0


def search_records(path: str, query: LogQuery, *, is_tty: bool) -> Iterator[list[LogRecord]]:
    """Yield batches of the records that a query's `find_lines` selects from an intact log.

    The engine would send every line, which takes several times as long. The first batch is empty;
    there is none if only the engine can read all of the log. The last block's last record is
    included, so that a reader knows where to follow from.

    Raises:
        FailedPrecondition: A file became unreadable, or was truncated meanwhile.
    """
    with contextlib.ExitStack() as stack:
        try:
            files = _open_files(path, stack)
            # Others are compressed, or are being renamed.
            if len(files) != 1 + len(glob.glob(f"{glob.escape(path)}.*")):
                return
            blocks = _locate_blocks(files, query)
        except OSError:  # not readable from here, so the caller asks the engine
            return
        yield []
        last = blocks[-1] if blocks else None
        if query.last_lines:  # the newest blocks may be enough, and those without a match are done
            kept, count = [], 0
            for block in reversed(blocks):
                found = len(_search_block(block, query, is_tty=is_tty))
                if found or block is last:
                    kept.append(block)
                if (count := count + found) >= query.last_lines:
                    break
                yield []  # so that the search can be cancelled
            blocks = kept[::-1]
        for block in blocks:
            yield _search_block(block, query, is_tty=is_tty, with_last=block is last)


def _locate_blocks(files: list[BinaryIO], query: LogQuery) -> list[_Block]:
    """Return the blocks of whole lines that may be within a query's times, the oldest first."""
    sizes = [os.fstat(file.fileno()).st_size for file in files]
    count = _seek_first_record(files, sizes, query.since_unix_ns or 0, None)
    blocks: list[_Block] = []
    late_count = 0
    for file, size_bytes in reversed(list(zip(files, sizes, strict=True))[:count]):
        while (start := file.tell()) < size_bytes:
            first = _parse_record(file.readline(BLOCK_BYTES))
            if first and first.unix_ns > (query.until_unix_ns or math.inf):
                late_count += 1
            if late_count > 1:  # stdout and stderr are slightly out of order
                return blocks
            file.seek(start + BLOCK_BYTES)
            file.readline(BLOCK_BYTES)
            blocks.append(_Block(file, start, min(file.tell(), size_bytes) - start))
    return blocks


def _search_block(
    block: _Block, query: LogQuery, *, is_tty: bool, with_last: bool = False
) -> list[LogRecord]:
    """Return a block's matches within a query's times; only these are parsed one by one."""
    assert query.find_lines is not None
    try:
        data = os.pread(block.file.fileno(), block.size_bytes, block.start)
        lines = data.split(b"\n")[:-1]  # the engine may be writing the rest
        fields = json.loads((b"[" + b",".join(lines) + b"]").decode(errors="replace"))
        texts = [item["log"].removesuffix("\n").replace("\n", " ") for item in fields]
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise FailedPrecondition(_UNREADABLE_MESSAGE) from error
    if len(data) < block.size_bytes or len(texts) != len(lines):
        raise FailedPrecondition(_UNREADABLE_MESSAGE)
    text = "\n".join((*texts, "")).encode(errors="replace")
    indexes = query.find_lines(text.replace(b"\r\n", b"\n") if is_tty else text)
    if with_last and lines and len(lines) - 1 not in indexes:
        indexes.append(len(lines) - 1)
    since_ns, until_ns = query.since_unix_ns or 0, query.until_unix_ns or math.inf
    records = (_parse_record(lines[index]) for index in indexes)
    return [record for record in records if record and since_ns < record.unix_ns <= until_ns]


def _read_last_unix_ns(path: str) -> int:
    # The file is rotated away, or not readable from here.
    with contextlib.suppress(OSError), open(path, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - BLOCK_BYTES))
        for line in reversed(file.read(BLOCK_BYTES).rsplit(b"\n", 2)[:-1]):
            if record := _parse_record(line):
                return record.unix_ns
    return 0


def _read_blocks(path: str, since_unix_ns: int, tail: int | None) -> Iterator[bytes]:
    """Yield blocks of whole lines; an empty one stands for the compressed files."""
    # The file is rotated away, or not readable from here.
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        files = _open_files(path, stack)
        sizes = [os.fstat(file.fileno()).st_size for file in files]
        count = _seek_first_record(files, sizes, since_unix_ns, tail)
        if count is None and os.path.exists(f"{path}.{len(files)}.gz"):
            yield b""
        for file, size_bytes in reversed(list(zip(files, sizes, strict=True))[:count]):
            while block := file.read(max(0, min(BLOCK_BYTES, size_bytes - file.tell()))):
                yield block if block.endswith(b"\n") else block + file.readline(BLOCK_BYTES)


def _parse_blocks(blocks: Iterator[bytes], *, skips_intact: bool) -> Iterator[list[LogRecord]]:
    is_damaged = False
    for block in blocks:
        if skips_intact and not is_damaged and _looks_intact(block):
            continue
        batch = []
        for line in block.removesuffix(b"\n").split(b"\n"):
            record = _parse_record(line, follows_damage=is_damaged)
            is_damaged = record is None
            if record is not None:
                batch.append(record)
        yield batch


def _looks_intact(block: bytes) -> bool:
    """Return whether each line starts exactly one record; much faster than parsing them."""
    starts = block.count(b"\n" + _RECORD_START) + block.startswith(_RECORD_START)
    return b"\0" not in block and starts == block.count(b"\n") == block.count(_RECORD_START)


def _open_files(path: str, stack: contextlib.ExitStack) -> list[BinaryIO]:
    """Open a log's files, the newest first; each once, although rotation may rename them."""
    files: dict[int, BinaryIO] = {}
    with contextlib.suppress(FileNotFoundError):
        for number in itertools.count():
            file = stack.enter_context(open(f"{path}.{number}" if number else path, "rb"))  # noqa: SIM115
            files.setdefault(os.fstat(file.fileno()).st_ino, file)
    return list(files.values())


def _seek_first_record(
    files: list[BinaryIO], sizes: list[int], since_unix_ns: int, tail: int | None
) -> int | None:
    """Search backwards for a line to start at; return how many files to read, or None for all."""
    for count, (file, size_bytes) in enumerate(zip(files, sizes, strict=True), 1):
        for end in range(size_bytes, 0, -BLOCK_BYTES):
            start = max(0, end - BLOCK_BYTES)
            block = os.pread(file.fileno(), end - start, start)
            if tail is not None:
                if block.count(b"\n") > tail:
                    file.seek(start + len(block.rsplit(b"\n", tail + 1)[0]) + 1)
                    return count
                tail -= block.count(b"\n")
            fragment, _, rest = block.partition(b"\n")
            record = _parse_record(rest.partition(b"\n")[0])
            if record and record.unix_ns < since_unix_ns:
                file.seek(start + len(fragment) + 1)
                return count
    return None


def _parse_record(line: bytes, *, follows_damage: bool = False) -> LogRecord | None:
    """Return the record that a line ends with; the engine appends directly after the damage."""
    for start in (0, max(0, line.rfind(_RECORD_START))):
        # The caller marks the damage.
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError, RecursionError):
            fields = json.loads(line[start:].decode(errors="replace"))
            if (unix_ns := parse_rfc3339_ns(fields["time"])) is not None:
                stream = LogStream.STDERR if fields["stream"] == "stderr" else LogStream.STDOUT
                data = fields["log"].encode(errors="replace")
                return LogRecord(stream, unix_ns, data, follows_damage or start > 0)
    return None
