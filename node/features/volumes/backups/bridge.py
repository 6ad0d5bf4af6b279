"""Connects standard input and output to an abstract socket: restic's `rclone.program`.

It imports nothing of dray, since restic starts it for every command.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from typing import Final

_CHUNK_BYTES: Final = 65_536


def main(name: str) -> None:
    """Copy bytes in both directions until the socket closes."""
    # restic reports the broken connection.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{name}")
        threading.Thread(target=_send_input, args=(connection,), daemon=True).start()
        while data := connection.recv(_CHUNK_BYTES):
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()


def _send_input(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # restic reports the broken connection
        while data := os.read(sys.stdin.fileno(), _CHUNK_BYTES):
            connection.sendall(data)
        connection.shutdown(socket.SHUT_RDWR)


if __name__ == "__main__":
    main(sys.argv[1])
