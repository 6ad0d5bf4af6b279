"""The process that copies the files of a capture: `worker DIRECTORY COPY [DIRECTORY COPY …]`.

Each line of standard input is a command: "live" copies while the containers run, "final" while they
are paused. Each line of standard output is JSON, `[kind, body]`: "progress", then "done" or
"error". The process exits as soon as its input is closed, as when the daemon dies.
"""

from __future__ import annotations

import json
import math
import os
import select
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from dray.errors import DrayError, FailedPrecondition
from dray.node.volumes.capture.changes import begin_pass
from dray.node.volumes.capture.mirror import ConcurrentChangeError, Mirror
from dray.node.volumes.capture.mounts import is_within
from dray.node.volumes.tree import wrap_file_errors
from dray.volume_archive.entries import display_path

LIVE_PASSES_MAX: Final = 6
_SHORT_PASS_S: Final = 0.02  # another pass would not shorten the pause noticeably
_SHRINK_FACTOR_MAX: Final = 0.8  # passes go on while each takes less than this of the previous
_PROGRESS_INTERVAL_S: Final = 0.25
_MESSAGE_LENGTH_MAX: Final = 2_000  # characters; a path can have any length
_BYTES_PER_FILE: Final = 2_048  # the unused half of a last block


class Copier:
    """Copies several directories together."""

    def __init__(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Create the empty copy of each pair of directory and copy.

        Raises:
            DrayError: The copies would not fit, or cannot be created.
        """
        self._done_bytes = self._total_bytes = 0
        self._reported_at_s = -math.inf
        self._mirrors = []
        needed_bytes: Counter[int] = Counter()  # by device
        needed_inodes: Counter[int] = Counter()
        for directory, copy in pairs:
            for other, _ in pairs:
                if is_within(os.path.realpath(copy), other):
                    raise FailedPrecondition(
                        f"cannot back up {other}: it contains the temporary copy {copy}",
                        hint="mount and back up a directory further down",
                    )
            with wrap_file_errors("create", copy.lstrip("/")):
                mirror = Mirror(directory, copy, self._add_progress)
                device = os.stat(copy).st_dev
            size_bytes, count = mirror.measure()
            needed_bytes[device] += 0 if mirror.has_reflinks else size_bytes
            needed_bytes[device] += count * _BYTES_PER_FILE
            needed_inodes[device] += count
            mirror.space.require(needed_bytes[device], needed_inodes[device])
            self._total_bytes += size_bytes
            self._mirrors.append(mirror)

    def run_live_passes(self) -> None:
        """Copy what has changed, again and again while that gets faster."""
        previous_s = math.inf
        for _ in range(LIVE_PASSES_MAX):
            start = begin_pass(is_final=False)
            started_at_s = time.monotonic()
            for mirror in self._mirrors:
                mirror.run_pass(start)
            duration_s = time.monotonic() - started_at_s
            self._reported_at_s = -math.inf
            self._add_progress(self._total_bytes)
            self._reported_at_s = math.inf  # only the first pass has a known amount of work
            if duration_s < _SHORT_PASS_S or duration_s > previous_s * _SHRINK_FACTOR_MAX:
                return
            previous_s = duration_s

    def run_final_pass(self) -> dict[str, object]:
        """Copy what has changed; return the size, or why the copy is not consistent."""
        start = begin_pass(is_final=True)
        try:
            return {"size_bytes": sum(mirror.run_pass(start) for mirror in self._mirrors)}
        except ConcurrentChangeError as change:
            path = display_path(change.args[0].lstrip("/"))
            return {"disturbance": f"a process that was not paused changed {path}"}

    def _add_progress(self, size_bytes: int) -> None:
        self._done_bytes = min(self._done_bytes + size_bytes, self._total_bytes)
        if time.monotonic() - self._reported_at_s >= _PROGRESS_INTERVAL_S:
            self._reported_at_s = time.monotonic()
            send_message("progress", (self._done_bytes, self._total_bytes))


def send_message(kind: str, body: object) -> None:
    """Write a line for the daemon."""
    print(json.dumps([kind, body]), flush=True)


def send_error(error: DrayError) -> None:
    """Report the failure that ends this process."""
    message = error.message[:_MESSAGE_LENGTH_MAX]
    send_message("error", {"code": error.code.value, "message": message, "hint": error.hint})


def exit_when_input_closes() -> None:
    """End this process with the daemon, also in the middle of a command."""
    threading.Thread(target=_await_closed_input, daemon=True).start()


def _await_closed_input() -> None:
    poller = select.poll()
    poller.register(0, select.POLLRDHUP)  # asyncio may use a socket; a pipe reports POLLHUP anyway
    poller.poll()
    os._exit(1)


def main(*paths: str) -> int:
    """Execute commands until the input ends, and return the exit status."""
    exit_when_input_closes()
    try:
        with wrap_file_errors("copy", ", ".join(paths[::2]).lstrip("/")):
            copier = Copier(list(zip(paths[::2], paths[1::2], strict=True)))
            for command in sys.stdin:
                if command == "final\n":
                    send_message("done", copier.run_final_pass())
                else:
                    copier.run_live_passes()
                    send_message("done", {})
    except DrayError as error:
        send_error(error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
