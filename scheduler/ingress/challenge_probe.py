"""Probes the proxies with an HTTP-01 challenge, to check that they serve a host name."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import h11

from dray.utils.http_client import Transport, send_request

__all__ = ["CHALLENGE_PATH", "find_unready_proxies"]

CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
_PROBE_CHALLENGE_NAME: Final = "dray"  # proxies respond to any token
_PROBE_TIMEOUT_S: Final = 2.0
_RESPONSE_BYTES_MAX: Final = 4_096


async def find_unready_proxies(addresses: Sequence[str], host: str, thumbprint: str) -> list[str]:
    """Return the addresses that do not serve the correct challenge response on port 80."""
    responses = await asyncio.gather(
        *(_fetch_challenge_response(address, host) for address in addresses)
    )
    expected = f"{_PROBE_CHALLENGE_NAME}.{thumbprint}".encode()
    pairs = zip(addresses, responses, strict=True)
    return [address for address, response in pairs if not response.endswith(expected)]


async def _fetch_challenge_response(address: str, host: str) -> bytes:
    """Return the body of a proxy's response; empty on error or timeout."""
    with contextlib.suppress(OSError, TimeoutError, h11.ProtocolError):
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address, 80)
            try:
                transport = Transport.from_streams(reader, writer)
                path = f"{CHALLENGE_PATH}{_PROBE_CHALLENGE_NAME}"
                response = await send_request(transport, "GET", path, [("Host", host)])
                return await response.read(_RESPONSE_BYTES_MAX)
            finally:
                writer.close()
    return b""
