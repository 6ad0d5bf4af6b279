"""Probes the proxies with an HTTP-01 challenge, to check that they serve a host name."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from dray.clock import Clock
from dray.errors import Unavailable
from dray.utils.http_client import HttpError, connect, send_request
from dray.utils.polling import poll

CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
ALL_PROXIES_TIMEOUT_S: Final = 20.0  # wait for all proxies, once one responds
FIRST_PROXY_TIMEOUT_S: Final = 120.0  # wait for the first proxy, which may be pulling its image
PROXY_POLL_INTERVAL_S: Final = 0.25
HTTP_PORT: Final = 80
_PROBE_CHALLENGE_NAME: Final = "dray"  # proxies respond to any token
_PROBE_TIMEOUT_S: Final = 2.0
_RESPONSE_BYTES_MAX: Final = 4_096


async def wait_for_proxies(
    get_addresses: Callable[[], tuple[str, ...]], host: str, thumbprint: str, clock: Clock
) -> None:
    """Wait until the proxies serve challenges for a name, since the CA may ask any of them.

    The wait is bounded, because the CA may reach proxies that the leader cannot.

    Raises:
        Unavailable: No node runs a proxy.
    """
    async for waited_s in poll(clock, PROXY_POLL_INTERVAL_S, FIRST_PROXY_TIMEOUT_S):
        proxies = get_addresses()
        unready = await find_unready_proxies(proxies, host, thumbprint)
        if not proxies and waited_s >= ALL_PROXIES_TIMEOUT_S:
            raise Unavailable(
                "no node runs an ingress proxy", hint="see `dray explain dray-ingress/caddy`"
            )
        if len(unready) < len(proxies) and (not unready or waited_s >= ALL_PROXIES_TIMEOUT_S):
            return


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
    # The caller treats it as a wrong response.
    with contextlib.suppress(OSError, TimeoutError, HttpError):
        async with asyncio.timeout(_PROBE_TIMEOUT_S), connect((address, HTTP_PORT)) as transport:
            path = f"{CHALLENGE_PATH}{_PROBE_CHALLENGE_NAME}"
            response = await send_request(transport, "GET", path, [("Host", host)])
            return await response.read(_RESPONSE_BYTES_MAX)
    return b""
