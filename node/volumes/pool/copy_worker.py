"""The process that copies a plain volume into the pool: `copy_worker DIRECTORY COPY`.

Each line of standard input is a `Command`. Each line of standard output is JSON, `[kind, body]`:
"progress", then "done" or "error". All that a command has copied is on the disk and verified when
it is done. The process exits as soon as its input is closed, as when the daemon dies.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import IO, Final

from dray.errors import DrayError, FailedPrecondition, ResourceExhausted
from dray.node.volumes.capture.changes import PassStart, begin_pass, list_written_inodes
from dray.node.volumes.capture.mirror import CHANGED_ERRNOS, ConcurrentChangeError, Mirror
from dray.node.volumes.capture.worker import (
    exit_when_input_closes,
    send_error,
    send_message,
)
from dray.node.volumes.pool.blocking import FULL_HINT
from dray.node.volumes.pool.live_copies import Command
from dray.node.volumes.staging import sync_file_system
from dray.node.volumes.tree import FileTree, wrap_file_errors, write_chattr_flags
from dray.volume_archive.entries import FileKind, describe_entry_difference, display_path

LIVE_PASSES_MAX: Final = 6
_SHORT_PASS_S: Final = 1.0  # another pass would not shorten the pause noticeably
_SHRINK_FACTOR_MAX: Final = 0.8  # passes go on while each takes less than this of the previous
_PROGRESS_INTERVAL_S: Final = 0.25
_FILE_WORK_BYTES: Final = 64 * 1024  # a file takes about as long as this much content


class ExactCopy:
    """A directory, and a copy that can take its place."""

    def __init__(self, directory: str, copy: str, on_progress: Callable[[float], None]) -> None:
        """Create the empty copy; `on_progress` gets the share of the first pass that is done."""
        self._directory, self._copy = directory, copy
        self._on_progress = on_progress
        self._unverified: IO[str] | None = None  # on disk, so that memory does not grow
        self._done_work = self._total_work = 0
        self._mirror = Mirror(directory, copy, self._add_work, self._note_copied)

    def catch_up(self) -> None:
        """Copy what has changed while containers write, again and again while that gets faster."""
        if not self._total_work:
            size_bytes, count = self._mirror.measure()
            self._total_work = 2 * (size_bytes + (count + 1) * _FILE_WORK_BYTES)  # with verifying
        previous_s = math.inf
        for _ in range(LIVE_PASSES_MAX):
            started_s = time.monotonic()
            self._run_pass(self._begin_live_pass())
            duration_s = time.monotonic() - started_s
            if duration_s < _SHORT_PASS_S or duration_s > previous_s * _SHRINK_FACTOR_MAX:
                return
            previous_s = duration_s

    def finish(self, *, allows_writers: bool) -> None:
        """Make the copy equal the directory, which no container uses. No pass may follow.

        Args:
            allows_writers: Other processes may write, because the directory is kept afterwards.

        Raises:
            DrayError: It cannot be copied, or something else has changed it meanwhile.
        """
        try:
            self._run_pass(begin_pass(is_final=True))
        except ConcurrentChangeError as change:
            if not allows_writers:
                path = display_path(change.args[0].lstrip("/"))
                raise FailedPrecondition(
                    f"a process outside of its services changed {path}", hint="stop that process"
                ) from None
            self._run_pass(self._begin_live_pass())
        with FileTree(self._copy) as tree:
            for path, flags in self._mirror.flags_by_path.items():
                with (
                    wrap_file_errors("set the chattr attributes of", path),
                    tree.open(path) as file,
                ):
                    write_chattr_flags(file[2], flags)
        if self._mirror.flags_by_path:
            _flush(self._copy)

    def _begin_live_pass(self) -> PassStart:
        start = replace(begin_pass(is_final=False), written_inodes=list_written_inodes())
        # The next write to a mapped page then updates the ctime, even if /proc hides its process.
        _flush(self._directory)
        return start

    def _run_pass(self, start: PassStart) -> None:
        with tempfile.TemporaryFile("w+", dir=os.path.dirname(self._copy)) as self._unverified:
            self._mirror.run_pass(start)
            _flush(self._copy)
            self._unverified.seek(0)
            with FileTree(self._directory) as source, FileTree(self._copy) as copy:
                for path in map(json.loads, self._unverified):
                    with self._handle_errors(path, start):
                        self._verify(source, copy, path, start)

    def _note_copied(self, path: str) -> None:
        assert self._unverified is not None
        self._unverified.write(f"{json.dumps(path)}\n")
        self._add_work(_FILE_WORK_BYTES)

    @contextlib.contextmanager
    def _handle_errors(self, path: str, start: PassStart) -> Iterator[None]:
        with wrap_file_errors("verify", path):
            try:
                yield
            except OSError as error:
                if error.errno not in CHANGED_ERRNOS:
                    raise
                if start.is_final:
                    raise ConcurrentChangeError(os.path.join(self._directory, path)) from error

    def _verify(self, source: FileTree, copy: FileTree, path: str, start: PassStart) -> None:
        """Read an entry back from the disk, unless the next pass will copy it again."""
        with source.open(path) as (expected, status, original):
            if not (start.is_final or self._mirror.is_known(path, status)):
                self._add_work(_FILE_WORK_BYTES + status.st_blocks * 512)
                return
            with copy.open(path) as (actual, _, descriptor):
                if actual.kind is FileKind.FILE:
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                difference = describe_entry_difference(
                    source.add_digest(expected, original),
                    replace(copy.add_digest(actual, descriptor), flags=expected.flags),
                )
            self._add_work(_FILE_WORK_BYTES + status.st_blocks * 512)
            if not difference:
                return
            status = os.fstat(original)
        if start.is_final and start.has_changed_since(status):
            raise ConcurrentChangeError(os.path.join(self._directory, path))
        if start.is_final or self._mirror.is_known(path, status):
            raise FailedPrecondition(f"the file system altered the copy: {difference}")

    def _add_work(self, size_bytes: int) -> None:
        if self._done_work < self._total_work:
            self._done_work += size_bytes
            self._on_progress(min(1.0, self._done_work / self._total_work))


def _flush(directory: str) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file_system(descriptor)
    finally:
        os.close(descriptor)


def main(directory: str, copy: str) -> int:
    """Execute commands until the input ends, and return the exit status."""
    exit_when_input_closes()
    reported_at_s = -math.inf

    def report(share: float) -> None:
        nonlocal reported_at_s
        if time.monotonic() - reported_at_s >= _PROGRESS_INTERVAL_S:
            reported_at_s = time.monotonic()
            send_message("progress", share)

    try:
        with wrap_file_errors("copy", directory.lstrip("/")):
            exact = ExactCopy(directory, copy, report)
            for command in (Command(line.strip()) for line in sys.stdin):
                if command is Command.CATCH_UP:
                    exact.catch_up()
                else:
                    exact.finish(allows_writers=command is Command.FINISH_BESIDE_WRITERS)
                send_message("done", {})
    except ResourceExhausted:
        send_error(ResourceExhausted("the storage pool has no space for the copy", hint=FULL_HINT))
        return 1
    except DrayError as error:
        send_error(error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
