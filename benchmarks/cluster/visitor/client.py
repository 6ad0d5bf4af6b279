"""The visitor, who runs outside the hosts. Every request opens a connection, and none is retried.

`get ADDRESS PATH` prints a response. `pages SAMPLES ADDRESS…` prints each address's median page
time in milliseconds. `orders ADDRESS…` prints a line of JSON for each order, until SIGTERM.
"""

import contextlib
import http.client
import json
import os
import random
import signal
import statistics
import sys
import threading
import time
import uuid

TIMEOUT_S = 30.0
ORDER_INTERVAL_S = 0.2
WARM_UP_PAGES = 10


def fetch(address, path):
    """Return the body of a successful response."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(response.status)
        return response.read().decode()


def time_pages(samples, addresses):
    """Load the page from each address in turn, in an order that favours none of them."""
    for address in addresses * WARM_UP_PAGES:
        # A worker finds out only now that its database has restarted.
        with contextlib.suppress(http.client.HTTPException):
            fetch(address, "/page")
    times_ms = {address: [] for address in addresses}
    for _ in range(samples):
        for address in random.sample(addresses, len(addresses)):
            started_s = time.perf_counter()
            fetch(address, "/page")
            times_ms[address].append(1000 * (time.perf_counter() - started_s))
    return [statistics.median(values) for values in times_ms.values()]


def place_order(address):
    """Send one order, and print its outcome."""
    order_id, started_s, error = uuid.uuid4().hex, time.monotonic(), ""
    try:
        fetch(address, f"/order/{order_id}")
    except OSError as failure:
        error = type(failure).__name__
    except http.client.HTTPException as failure:
        error = f"HTTP {failure}"
    line = json.dumps([order_id, address, started_s, time.monotonic(), error])
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def place_orders(addresses):
    """Order at a fixed rate, however long the responses take."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    while not signal.sigtimedwait([signal.SIGTERM], ORDER_INTERVAL_S):
        for address in addresses:
            threading.Thread(target=place_order, args=[address]).start()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["get", *arguments]:
            print(fetch(*arguments))
        case ["pages", count, *arguments]:
            print(json.dumps(time_pages(int(count), arguments)))
        case ["orders", *arguments]:
            place_orders(arguments)
