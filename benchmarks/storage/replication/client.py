"""Writes to one ledger from outside the cluster: `client.py PORT ADDRESS...`.

Prints a line for each acknowledged write: its number, and the times of request and response.
"""

from __future__ import annotations

import http.client
import itertools
import sys
import time
import urllib.request
from typing import Final

INTERVAL_S: Final = 0.2
TIMEOUT_S: Final = 1.0


def main(port, *addresses):
    """Write for ever, through another host after each failure."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    hosts = itertools.cycle(addresses)
    address = next(hosts)
    for number in itertools.count(1):
        sent_s = time.monotonic()
        try:
            opener.open(f"http://{address}:{port}/write/{number}", timeout=TIMEOUT_S).read()
            print(number, sent_s, time.monotonic(), flush=True)
        except (OSError, http.client.HTTPException):
            address = next(hosts)
        time.sleep(max(0.0, sent_s + INTERVAL_S - time.monotonic()))


if __name__ == "__main__":
    main(*sys.argv[1:])
