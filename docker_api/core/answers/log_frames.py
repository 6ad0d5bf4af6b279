"""Encodes and decodes the multiplexed log stream of Docker's API."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote_plus

from dray.views import LogLine, LogStream

SYSTEM_ERROR_STREAM_TYPE: Final = 3
"""The stream type of frames that report an error; clients fail when they get one."""


_STREAM_TYPES: Final = {LogStream.STDOUT: 1, LogStream.STDERR: 2}
_DETAIL_KEY_PREFIX: Final = "com.docker.swarm"


@dataclass(frozen=True, slots=True)
class LogFormat:
    """The options of a log request.

    Attributes:
        stdout: Include standard output.
        stderr: Include standard error.
        has_timestamps: Prefix each line with its timestamp.
        has_details: Prefix each line with its node, service and task ids.
        is_raw: The container has a TTY, so the stream is not framed.
    """

    stdout: bool = True
    stderr: bool = True
    has_timestamps: bool = False
    has_details: bool = False
    is_raw: bool = False


def encode_log_line(line: LogLine, how: LogFormat, node: str, service: str) -> bytes:
    """Encode one log line as a frame; empty if its stream was not requested.

    Args:
        node: The id of the node that ran the task.
    """
    stream_type = _STREAM_TYPES[line.stream or LogStream.STDOUT]
    if not (how.stdout if stream_type == 1 else how.stderr):
        return b""
    parts = []
    if how.has_timestamps:
        seconds, rest_ns = divmod(line.unix_ns, 1_000_000_000)
        moment = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
        parts.append(f"{moment:%Y-%m-%dT%H:%M:%S}.{rest_ns:09}Z")
    if how.has_details:
        parts.append(_format_log_details({"node": node, "service": service, "task": line.task_id}))
    end = b"" if line.is_partial else b"\n"
    text = b"".join(part.encode() + b" " for part in parts) + line.line + end
    return text if how.is_raw else encode_frame(stream_type, text)


def _format_log_details(ids: Mapping[str, str]) -> str:
    """Format the ids that `details=1` puts before a line."""
    return ",".join(
        f"{_DETAIL_KEY_PREFIX}.{name}.id={quote_plus(object_id)}" for name, object_id in ids.items()
    )


def encode_frame(number: int, content: bytes) -> bytes:
    """Prefix content with the 8-byte header: stream type (1 stdout, 2 stderr) and length."""
    return bytes((number, 0, 0, 0)) + len(content).to_bytes(4, "big") + content


def extract_stdout(stream: bytes) -> bytes:
    """Return the concatenated stdout frames of a multiplexed stream."""
    output, offset = bytearray(), 0
    while offset < len(stream):
        number, length = stream[offset], int.from_bytes(stream[offset + 4 : offset + 8], "big")
        if number == _STREAM_TYPES[LogStream.STDOUT]:
            output += stream[offset + 8 : offset + 8 + length]
        offset += 8 + length
    return bytes(output)
