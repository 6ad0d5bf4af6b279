"""Sends each request on a new connection, never retries, and prints one JSON line for each.

The arguments are the site's name, the caching resolver's address and port, and a JSON object with
each target's address and port. For an empty address it uses the resolver's first one.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from typing import Final

import dns.asyncquery
import dns.exception
import dns.message

INTERVAL_S: Final = 0.05
TIMEOUT_S: Final = 3.0


async def fetch(name: str, address: str, port: int) -> bytes:
    """Return the response to one request."""
    reader, writer = await asyncio.open_connection(address, port)
    try:
        writer.write(f"GET / HTTP/1.0\r\nHost: {name}\r\n\r\n".encode())
        return await reader.read()
    finally:
        writer.close()


async def main(name: str, resolver: str, resolver_port: str, targets: str) -> None:
    """Visit all targets until terminated."""

    async def visit(target: str, address: str, port: int) -> None:
        started_s = time.monotonic()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if not address:
                    query = dns.message.make_query(name, "A")
                    reply = await dns.asyncquery.udp(query, resolver, port=int(resolver_port))
                    address = reply.answer[0][0].address
                status = (await fetch(name, address, port))[:12]
            error = "" if status.endswith(b" 200") else f"{address} {status!r}"
        except (OSError, IndexError, dns.exception.DNSException) as failure:
            error = f"{address} {type(failure).__name__}"
        print(json.dumps([target, started_s, time.monotonic() - started_s, error]), flush=True)

    async with asyncio.TaskGroup() as group:
        while True:
            for target, (address, port) in json.loads(targets).items():
                group.create_task(visit(target, address, port))
            await asyncio.sleep(INTERVAL_S)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
