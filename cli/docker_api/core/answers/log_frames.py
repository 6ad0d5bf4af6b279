"""Writes log lines as Docker's API streams them, and reads such a stream."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote_plus

from dray.views import LogLine, LogStream

__all__ = ["SYSTEM_ERROR", "LogFormat", "frame", "log_line", "standard_output"]

SYSTEM_ERROR: Final = 3
"""Number of frames that say why lines are missing; clients end with an error."""


_NUMBERS: Final = {LogStream.STDOUT: 1, LogStream.STDERR: 2}
_PREFIX: Final = "com.docker.swarm"


@dataclass(frozen=True, slots=True)
class LogFormat:
    """What is asked for of each line.

    Attributes:
        stdout: Lines of the standard output.
        stderr: Lines of the standard error.
        has_time: The time before each line.
        has_details: Where a line comes from before it.
        is_raw: The container has a terminal: bytes as they are, without frames.
    """

    stdout: bool = True
    stderr: bool = True
    has_time: bool = False
    has_details: bool = False
    is_raw: bool = False


def log_line(line: LogLine, how: LogFormat, node: str, service: str) -> bytes:
    """Return a line, in a frame that says where it was written; empty: it is not wanted.

    Args:
        line: The line.
        how: What is asked for.
        node: Id of the node that ran the task.
        service: Id of the service.
    """
    number = _NUMBERS[line.stream or LogStream.STDOUT]
    if not (how.stdout if number == 1 else how.stderr):
        return b""
    parts = []
    if how.has_time:
        seconds, rest_ns = divmod(line.unix_ns, 1_000_000_000)
        moment = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
        parts.append(f"{moment:%Y-%m-%dT%H:%M:%S}.{rest_ns:09}Z")
    if how.has_details:
        parts.append(_details({"node": node, "service": service, "task": line.task_id}))
    end = b"" if line.is_partial else b"\n"
    text = b"".join(part.encode() + b" " for part in parts) + line.line + end
    return text if how.is_raw else frame(number, text)


def _details(ids: Mapping[str, str]) -> str:
    """Return where a line comes from, sorted by name."""
    return ",".join(f"{_PREFIX}.{name}.id={quote_plus(own_id)}" for name, own_id in ids.items())


def frame(number: int, content: bytes) -> bytes:
    """Return content behind the eight bytes that say what it is of (1: stdout, 2: stderr)."""
    return bytes((number, 0, 0, 0)) + len(content).to_bytes(4, "big") + content


def standard_output(stream: bytes) -> bytes:
    """Return what frames hold of the standard output."""
    found, at = bytearray(), 0
    while at < len(stream):
        number, length = stream[at], int.from_bytes(stream[at + 4 : at + 8], "big")
        if number == _NUMBERS[LogStream.STDOUT]:
            found += stream[at + 8 : at + 8 + length]
        at += 8 + length
    return bytes(found)
