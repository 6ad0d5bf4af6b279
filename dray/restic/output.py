"""Interprets the lines that a running restic prints, in bounded memory."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from dray.errors import InvalidRequest
from dray.restic.failures import PERMANENT_FAILURES, Failure, classify_line, find_failure
from dray.units import parse_duration

Progress = Callable[[int, int], None]  # bytes done, and the total (0: unknown)

RETRY_TIMEOUT_S: Final = 60.0  # for one request; restic itself retries for 15 minutes
_RETRY_GAP_S: Final = 600.0  # 0.14 reports no success: a failure this much later is a new one
_RETRIED_REQUESTS_MAX: Final = 256
# restic prints no secrets, so masking is a precaution. A shorter one, such as "password", would
# garble the texts that are classified.
_SECRET_LENGTH_MIN: Final = 12
_PATHS_MAX: Final = 1_000
_ERROR_LINES_MAX: Final = 100
_LINE_CHARACTERS_MAX: Final = 2_000


class Output:
    """The output of one run of restic.

    Attributes:
        data: Standard output, if it is collected instead of being parsed as messages.
        summary: The final message of a backup or restore.
        errors: The last lines of error output, without secrets and control characters.
        abort: The reason to stop restic early, with a line that describes it.
        file_error: The first file that could not be backed up or restored, with the cause.
        is_file_error_vague: It has no cause, or one that reading a file cannot have.
        has_left_lock: The target refused to remove a lock.
        has_vanished_files: Whether files were deleted during a backup that allows that.
        unexplained_paths: Those of them for which restic gave no cause; the caller checks them.
    """

    def __init__(
        self,
        secrets: Sequence[str] = (),
        local_directories: Sequence[str] = (),
        on_progress: Progress | None = None,
        *,
        may_change: bool = False,
        on_line: Callable[[str], None] | None = None,
    ) -> None:
        """Start empty. Errors about paths in `local_directories` are not the target's."""
        self.data = bytearray()
        self.summary: dict[str, Any] = {}
        self.errors: collections.deque[str] = collections.deque(maxlen=_ERROR_LINES_MAX)
        self.abort: tuple[Failure, str] | None = None
        self.file_error = ""
        self.is_file_error_vague = False
        self.has_left_lock = False
        self.has_vanished_files = False
        self.unexplained_paths: list[str] = []
        self._secrets = [
            secret.strip() for secret in secrets if len(secret.strip()) >= _SECRET_LENGTH_MIN
        ]
        self._local_directories = local_directories
        self._on_progress = on_progress
        self._progress: tuple[int, int] | None = None
        self._may_change = may_change
        self._on_line = on_line
        self._retry_times_by_request: dict[str, tuple[float, float]] = {}

    def add_line(self, line: str, now_s: float, *, is_error: bool) -> None:
        """Process a line of either stream."""
        if self._on_line is not None:
            self._on_line(line)
        message = None
        if line.lstrip("\r\x1b[2K").startswith("{"):
            with contextlib.suppress(ValueError):  # not JSON, so it is plain text
                message = json.loads(line[line.index("{") :])
        if message is not None:
            self._add_message(message, now_s)
        elif is_error:
            self._add_error(line, now_s)

    def report_progress(self) -> None:
        """Pass the latest progress to the callback, in the task that should get its errors."""
        if self._on_progress is not None and self._progress is not None:
            self._on_progress(*self._progress)

    def add_unreadable_file(self, path: str, cause: str) -> None:
        """Fail the backup because of a file."""
        if not self.file_error:
            self.file_error = self._clean(f"{path}: {cause}" if cause else path)
            self.is_file_error_vague = not cause or "no space left" in cause.lower()
            self.abort = self.abort or (Failure.UNREADABLE, self.file_error)

    def find_failure(self) -> tuple[Failure, str]:
        """Return the cause of a failed run, and a line that describes it."""
        failure, line = find_failure(self.errors, self._local_directories)
        if self.abort is None:
            return failure, line
        is_vague = self.abort[0] in {Failure.OTHER, Failure.UNREACHABLE, Failure.STALLED}
        return (failure, line) if is_vague and failure is not Failure.OTHER else self.abort

    def _add_message(self, message: dict[str, Any], now_s: float) -> None:
        match message.get("message_type"):
            case "status":
                done_bytes = message.get("bytes_done") or message.get("bytes_restored", 0)
                self._progress = (done_bytes, message.get("total_bytes", 0))
            case "summary":
                self.summary = message
            case "exit_error":
                for line in str(message.get("message")).splitlines():
                    self._add_error(line, now_s)
            case "error" if "message" in message:  # of `check`, which goes on
                self._add_error(str(message["message"]), now_s)
            case "error" if message.get("during") == "archival":
                self._add_archival_error(str(message.get("item")), message.get("error") or {})
            case "error" if message.get("during") != "scan":  # the scan only estimates the total
                cause = (message.get("error") or {}).get("message")
                self._add_error(f"ignoring error for {message.get('item')}: {cause}", now_s)

    def _add_archival_error(self, path: str, error: dict[str, Any]) -> None:
        # 0.14 prints the fields of Go's error instead of its text; a wrapped error has none.
        number = error.get("Err")
        cause = os.strerror(number) if isinstance(number, int) else str(error.get("message", ""))
        if self._may_change and cause.lower().endswith("no such file or directory"):
            self.has_vanished_files = True
        elif self._may_change and not error and len(self.unexplained_paths) < _PATHS_MAX:
            self.has_vanished_files = True
            self.unexplained_paths.append(path)
        else:
            self.add_unreadable_file(path, cause.rpartition(": ")[2])

    def _add_error(self, line: str, now_s: float) -> None:
        if not (line := self._clean(line)):
            return
        if match := re.match(r"(.+) operation successful after", line):
            self._retry_times_by_request.pop(match[1], None)
            for earlier in [text for text in self.errors if text.startswith(match[1])]:
                self.errors.remove(earlier)
            return
        failure = classify_line(line, self._local_directories)
        is_unlocking = line.startswith(("Remove(<lock/", "error while unlocking"))
        if is_unlocking and failure is not Failure.UNREACHABLE:
            self.has_left_lock = True  # the command's own work is not affected
            return
        self.errors.append(line)
        if line.startswith("will remove packfile") or (
            line.startswith("failed to load blob") and failure is not Failure.DAMAGED
        ):  # `repair packs` would go on, and delete what it could not download
            self.abort = self.abort or (Failure.UNREACHABLE, line)
        elif line.startswith("ignoring error for") and not self.file_error:
            self.file_error = line  # the restore has failed, so the remaining files do not matter
            self.abort = self.abort or (failure, line)
        elif match := re.match(r"(.+?) returned error, retrying after (\S+): ", line):
            failure, _ = find_failure(self.errors, self._local_directories)
            if self._is_retry_overdue(match[1], match[2], now_s) or failure in PERMANENT_FAILURES:
                self.abort = self.abort or find_failure(self.errors, self._local_directories)

    def _is_retry_overdue(self, request: str, delay: str, now_s: float) -> bool:
        times = self._retry_times_by_request
        first_s, last_s = times.pop(request, (now_s, now_s))
        if now_s - last_s > _RETRY_GAP_S:
            first_s = now_s
        times[request] = (first_s, now_s)
        if len(times) > _RETRIED_REQUESTS_MAX:
            del times[next(iter(times))]
        with contextlib.suppress(InvalidRequest):  # an unknown delay counts as none
            now_s += parse_duration(delay)
        return now_s - first_s > RETRY_TIMEOUT_S

    def _clean(self, line: str) -> str:
        for secret in self._secrets:
            line = line.replace(secret, "***")
        line = re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", line[:_LINE_CHARACTERS_MAX])
        return "".join(filter(str.isprintable, line)).strip()
