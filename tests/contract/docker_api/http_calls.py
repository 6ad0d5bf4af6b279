"""Calls the Docker API over HTTP."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from tests.support.deadlines import HANG_TIMEOUT_S

DEADLINE_S = HANG_TIMEOUT_S


async def reply(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read one answer with a length."""
    async with asyncio.timeout(DEADLINE_S):
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = int(head.partition("content-length: ")[2].partition("\r\n")[0])
        return int(head.split()[1]), await reader.readexactly(length)


async def call_api(path: str, method: str, uri: str, body: Any = None) -> tuple[int, Any]:
    """Send one request; return the status and the decoded response."""
    data = b"" if body is None else json.dumps(body).encode()
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        head = f"{method} {uri} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(data)}\r\n\r\n"
        writer.write(head.encode() + data)
        status, response = await reply(reader)
    finally:
        writer.close()
    return status, json.loads(response or b"null")
