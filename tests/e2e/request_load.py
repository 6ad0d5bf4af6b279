"""Asks published ports without a pause, from a host outside of the cluster, and counts failures."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from tests.lab import Host

__all__ = ["asking"]

CLIENT: Final = r"""
import asyncio, json, signal, sys, time
rate, services = float(sys.argv[1]), json.loads(sys.argv[2])
LIMIT_S = 10.0
counts = {name: {"asked": 0, "failed": 0, "retried": 0, "failures": []} for name in services}

async def ask(place):
    host, _, port = place.rpartition(":")
    async with asyncio.timeout(LIMIT_S):
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            data = await reader.read(-1)
        finally:
            writer.close()
        if b"200 OK" not in data:
            raise ValueError(f"an answer of {len(data)} bytes: {data[:40]!r}")

async def request(name, number):
    count, places, wrong = counts[name], services[name], []
    count["asked"] += 1
    for turn in range(len(places)):
        place = places[(number + turn) % len(places)]
        try:
            return await ask(place)
        except (OSError, ValueError, TimeoutError) as error:
            wrong.append(f"{place} {error!r}"[:120])
            count["retried"] += 1
    count["failed"] += 1
    count["failures"].append([round(time.monotonic(), 2), *wrong])

async def main():
    loop, stop, number = asyncio.get_running_loop(), asyncio.Event(), 0
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    async with asyncio.TaskGroup() as group:
        while not stop.is_set():
            for name in services:
                group.create_task(request(name, number))
            number += 1
            await asyncio.sleep(1 / rate)
    print(json.dumps(counts))

asyncio.run(main())
"""


@contextlib.contextmanager
def asking(
    host: Host, services: Mapping[str, Sequence[str]], per_s: float
) -> Iterator[dict[str, Any]]:
    """Ask services while the block runs; what was counted is given after it.

    Args:
        host: Where the requests come from.
        services: The places of each, "ADDRESS:PORT", of which the next is tried when one fails: as
            by a load balancer before them. With one place each failure counts.
        per_s: Requests a second for each service, on a connection of its own each.
    """
    command = [sys.executable, "-c", CLIENT, str(per_s), json.dumps(services)]
    process = host.popen(command, stdout=subprocess.PIPE)
    found: dict[str, Any] = {}
    try:
        yield found
    finally:
        process.terminate()
        found |= json.loads(process.communicate()[0] or "{}")
