"""Measures new connections to a published port through another node. Prints JSON.

`python -m benchmarks.node.published_ports [--repeats N] [--seconds N]`

Needs root. It alternates between two clusters of network namespaces: one keeps the client's
address, and one replaces it on the entry node, as with a node of an earlier release. Neither is
encrypted, so that the rules have the largest share of the cost. One thread is both client and
server.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import struct
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack

from benchmarks.support.provenance import about
from tests.integration.network.namespaces import PUBLISHED, TIMEOUT_S, Network


def count_connections_per_s(address: str, listener: socket.socket, seconds: float) -> float:
    """Open connections and reset them, so that no port stays in use."""
    count, begin_s = 0, time.perf_counter()
    while (elapsed_s := time.perf_counter() - begin_s) < seconds:
        with socket.socket() as client:
            client.settimeout(TIMEOUT_S)
            client.connect((address, PUBLISHED))
            with listener.accept()[0] as server:
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                server.sendall(b"x")
                client.recv(1)
        count += 1
    return count / elapsed_s


def measure(seconds: float, *, keeps_address: bool) -> float:
    """Return the rate in a new cluster."""
    with ExitStack() as stack:
        network = Network(stack, "ab", old="" if keeps_address else "ab")
        entry, container = network.nodes[0], network.start(network.nodes[1])
        return network.router.call(
            count_connections_per_s, entry.address, container.listener, seconds
        )


def main(argv: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.node.published_ports", description=__doc__
    )
    parser.add_argument("--seconds", type=float, default=2.0, metavar="N")
    parser.add_argument("--repeats", type=int, default=7, metavar="N")
    arguments = parser.parse_args(argv)
    provenance = about("published_ports")
    pairs = [
        [measure(arguments.seconds, keeps_address=keeps) for keeps in (True, False)]
        for _ in range(arguments.repeats)
    ]
    figures = {
        "kept_connections_per_s": round(statistics.median(kept for kept, _ in pairs)),
        "replaced_connections_per_s": round(statistics.median(replaced for _, replaced in pairs)),
        "ratio": round(statistics.median(kept / replaced for kept, replaced in pairs), 3),
    }
    print(json.dumps({**provenance, "figures": figures}, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
