"""Defines the response types that the Docker API handlers return to the server."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeAlias

__all__ = ["HandlerResult", "Reply", "StreamReply", "error_reply", "json_reply"]

_JSON_HEADERS = {"Content-Type": "application/json"}


@dataclass(frozen=True, slots=True)
class Reply:
    """A complete response: body, HTTP status and headers."""

    body: bytes
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=lambda: _JSON_HEADERS)


@dataclass(frozen=True, slots=True)
class StreamReply:
    """A streaming response: its chunks, each sent immediately, and its content type."""

    chunks: AsyncGenerator[bytes, None]
    content_type: str


HandlerResult: TypeAlias = Reply | StreamReply | None
"""A handler's result; None means that the request is proxied to the engine."""


def json_reply(value: Any, status: int = 200) -> Reply:
    """Return a JSON response."""
    return Reply(json.dumps(value, separators=(",", ":")).encode() + b"\n", status)


def error_reply(status: int, message: str) -> Reply:
    """Return an error response in Docker's format."""
    return json_reply({"message": message}, status)
