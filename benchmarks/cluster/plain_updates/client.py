"""Sends requests at a fixed rate until SIGTERM, then prints its counts as JSON.

Its argument is JSON: the rate, and by label the addresses, port and Host header of each target.
Every request resolves its address and connects anew, and none is retried.
"""

import asyncio
import itertools
import json
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

TIMEOUT_S = 30.0
SLOW_S = 3.0
LISTED_FAILURES_MAX = 5


async def fetch_release(address, port, host):
    """Return the release that responds."""
    reader, writer = await asyncio.open_connection(address, port, family=socket.AF_INET)
    try:
        writer.write(f"GET / HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    finally:
        writer.close()
    if head.split()[1:2] != [b"200"]:
        raise ValueError(head[:40])
    return int(body.removeprefix(b"release "))


async def count_request(counts, address, port, host, timeout_s):
    """Send one request, and record its outcome."""
    started_s, at = time.monotonic(), time.strftime("%T")
    counts["requests"] += 1
    try:
        async with asyncio.timeout(timeout_s):
            counts["last_release"] = await fetch_release(address, port, host)
        took_s = round(time.monotonic() - started_s, 2)
        counts["slow"] += took_s > SLOW_S
        counts["slowest_s"] = max(counts["slowest_s"], took_s)
    except (OSError, ValueError) as error:
        counts["failed"] += 1
        if counts["failed"] <= LISTED_FAILURES_MAX:
            counts["failures"].append(f"{at} {address} {error!r}")
            print(host, port, counts["failures"][-1], file=sys.stderr)


async def main(rate, targets, timeout_s=TIMEOUT_S):
    """Call the targets in turn."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.set_default_executor(ThreadPoolExecutor(256))  # a slow lookup must not delay the others
    counts = {
        label: {
            "requests": 0,
            "failed": 0,
            "slow": 0,
            "slowest_s": 0.0,
            "last_release": None,
            "failures": [],
        }
        for label in targets
    }
    print("ready", flush=True)
    async with asyncio.TaskGroup() as group:
        for turn in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            for label, (addresses, port, host) in targets.items():
                address = addresses[turn % len(addresses)]
                group.create_task(count_request(counts[label], address, port, host, timeout_s))
            await asyncio.sleep(1 / rate)
    print(json.dumps(counts))


if __name__ == "__main__":
    asyncio.run(main(*json.loads(sys.argv[1])))
