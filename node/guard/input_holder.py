"""Runs the process that keeps a daemon's crash from ending the input of a run.

The engine takes a closed connection for the end of the input, so half a dump would look whole. This
process inherits the connection, and a pipe from the daemon. The daemon kills it after the real end.
If the pipe closes first, it kills the container before it lets go of the connection.
"""

from __future__ import annotations

import signal
import sys
import time
from typing import Final

from dray.node.guard.process import RECHECK_INTERVAL_S, SIGKILL_NUMBER, signal_container

KILL_ATTEMPTS_MAX: Final = 1_200  # a minute


def main(container_id: str) -> None:
    """Wait for the end of standard input, then kill the container."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd signals the whole unit
    sys.stdin.buffer.read()
    for _ in range(KILL_ATTEMPTS_MAX):
        if not signal_container(container_id, SIGKILL_NUMBER):
            return
        time.sleep(RECHECK_INTERVAL_S)


if __name__ == "__main__":
    main(sys.argv[1])
