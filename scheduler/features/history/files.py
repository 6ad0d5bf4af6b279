"""Keeps one scheduler's blocks of history as files: one per minute, merged into one per hour."""

from __future__ import annotations

import contextlib
import io
import os
import re
import shutil
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Final

from dray.errors import ResourceExhausted
from dray.machine.etcd_disk import ETCD_FREE_BYTES_MIN
from dray.scheduler.features.history.core.blocks import (
    ALL_MINUTES,
    Block,
    BlockId,
    DamagedBlock,
    add_summaries,
    encode_digest,
    group_for_digests,
    list_skipped,
    merge_blocks,
)
from dray.scheduler.features.history.core.retention import HOURS_MAX, choose_expired_hours
from dray.scheduler.features.history.core.rows import Summary
from dray.utils.atomic_files import write_file

FREE_BYTES_MIN: Final = 2 * ETCD_FREE_BYTES_MIN  # the last space of a disk is etcd's
_NAME: Final = re.compile(r"(\d{1,9})-([0-9a-f]{15})\.block")


class HistoryFiles:
    """A directory of blocks. Its methods block; one thread may write while others read.

    A damaged block is deleted when it is found, so that another scheduler's copy replaces it.
    Digests only save time: each scheduler makes its own, named after the blocks that they sum up.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._expired_hours: deque[int] = deque(maxlen=HOURS_MAX)

    def list_blocks(self) -> list[BlockId]:
        """Return the stored blocks, oldest first."""
        try:
            matches = map(_NAME.fullmatch, os.listdir(self._directory))
        except FileNotFoundError:
            return []
        return sorted(BlockId(int(match[1]), int(match[2], 16)) for match in matches if match)

    def list_unwanted_minutes(self) -> dict[int, int]:
        """Return by hour the minutes that are stored, or that would be deleted again."""
        minutes = dict.fromkeys(self._expired_hours.copy(), ALL_MINUTES)
        for block_id in self.list_blocks():
            minutes[block_id.hour] = minutes.get(block_id.hour, 0) | block_id.minutes
        return minutes

    def read_block(self, block_id: BlockId) -> bytes | None:
        """Return a block's bytes; None: it is damaged or unreadable, or was merged meanwhile."""
        try:
            data = self._get_path(block_id).read_bytes()
            Block(block_id, io.BytesIO(data)).verify()
        except OSError:  # a query reports it
            return None
        except DamagedBlock:
            self._delete([block_id])
            return None
        return data

    def scan(
        self,
        ids: Iterable[BlockId],
        unstored: Mapping[BlockId, bytes],
        visit: Callable[[Block, int], object],
    ) -> list[str]:
        """Visit blocks, each with the minutes that another one has; return why some were skipped.

        Raises:
            FileNotFoundError: A block was merged meanwhile.
        """
        problems = []
        for block_id, skipped in list_skipped(ids):
            data = unstored.get(block_id)
            try:
                with io.BytesIO(data) if data else self._get_path(block_id).open("rb") as file:
                    visit(Block(block_id, file), skipped)
            except FileNotFoundError:
                raise
            except OSError as error:
                problems.append(f"cannot read {self._get_path(block_id)}: {error.strerror}")
            except DamagedBlock:
                problems.append(f"{self._get_path(block_id)} is damaged")
                with contextlib.suppress(OSError):  # the next reader finds it again
                    self._delete([block_id])
        return problems

    def visit_digest(self, span: Sequence[BlockId], visit: Callable[[Block], object]) -> bool:
        """Visit the digest of some blocks; False: they must be read instead."""
        path = self._get_digest_path(span)
        try:
            visit(Block(span[0], io.BytesIO(path.read_bytes())))
        except OSError, DamagedBlock:
            with contextlib.suppress(OSError):  # it is missing; else the next write replaces it
                path.unlink()
            return False
        return True

    def add_block(self, block_id: BlockId, data: bytes, now_hour: int) -> None:
        """Store a block unless its minutes are, then merge other hours and delete expired ones.

        Raises:
            DrayError, OSError: The disk is full or broken.
        """
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        stored = (known.minutes for known in self.list_blocks() if known.hour == block_id.hour)
        if block_id.minutes & ~reduce(or_, stored, 0):
            self._write(self._get_path(block_id), data)
        self._delete_expired(now_hour)
        counts = Counter(known.hour for known in self.list_blocks())
        for hour, count in counts.items():
            if count > 1 and hour != block_id.hour:
                self._merge(hour)
        self._update_digests(now_hour)

    def _update_digests(self, now_hour: int) -> None:
        spans = group_for_digests(known for known in self.list_blocks() if known.hour < now_hour)
        wanted = {self._get_digest_path(span): span for span in spans}
        stored = set(self._directory.glob("*.digest"))
        for path in stored - wanted.keys():
            path.unlink(missing_ok=True)
        for path in wanted.keys() - stored:
            self._write_digest(wanted[path])

    def _write_digest(self, span: Sequence[BlockId]) -> None:
        summaries: dict[bytes, Summary] = {}
        problems = self.scan(span, {}, lambda block, _: add_summaries(summaries, block))
        if not problems:
            self._write(self._get_digest_path(span), encode_digest(summaries))

    def _write(self, path: Path, data: bytes) -> None:
        if shutil.disk_usage(self._directory).free - len(data) < FREE_BYTES_MIN:
            raise ResourceExhausted(f"the disk of {self._directory} is almost full")
        write_file(path, data)

    def _merge(self, hour: int) -> None:
        ids = [block_id for block_id in self.list_blocks() if block_id.hour == hour]
        intact = {block_id: data for block_id in ids if (data := self.read_block(block_id))}
        if len(intact) > 1:
            merged_id = BlockId(hour, reduce(or_, (block_id.minutes for block_id in intact)))
            blocks = [Block(block_id, io.BytesIO(data)) for block_id, data in intact.items()]
            self._write(self._get_path(merged_id), merge_blocks(blocks))
            self._delete(intact.keys() - {merged_id})
        for name in os.listdir(self._directory):
            if name.endswith(".new"):  # a write that a power loss has interrupted
                (self._directory / name).unlink()

    def _delete_expired(self, now_hour: int) -> None:
        ids, bytes_by_hour = self.list_blocks(), Counter[int]()
        paths = [(block_id.hour, self._get_path(block_id)) for block_id in ids]
        paths += ((span[0].hour, self._get_digest_path(span)) for span in group_for_digests(ids))
        for hour, path in paths:
            with contextlib.suppress(FileNotFoundError):
                bytes_by_hour[hour] += path.stat().st_size
        expired = choose_expired_hours(bytes_by_hour, now_hour)
        self._expired_hours += expired
        self._delete(block_id for block_id in ids if block_id.hour in expired)

    def _delete(self, ids: Iterable[BlockId]) -> None:
        for block_id in ids:
            self._get_path(block_id).unlink(missing_ok=True)

    def _get_digest_path(self, span: Sequence[BlockId]) -> Path:
        checksum = zlib.crc32(b"".join(block_id.minutes.to_bytes(8) for block_id in span))
        return self._directory / f"{span[0].hour}-{checksum:08x}.digest"

    def _get_path(self, block_id: BlockId) -> Path:
        return self._directory / f"{block_id.hour}-{block_id.minutes:015x}.block"
