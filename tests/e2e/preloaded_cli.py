"""Asks the `dray` command on a host without starting Python each time.

Tests run it hundreds of times, and each start takes 0.4 s of CPU time. A process on the host
imports the command once and forks for each call; the child continues as a new process would.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from dray.utils.pidfd import open_process

if TYPE_CHECKING:
    from tests.lab import Host

__all__ = ["ask"]

REQUEST_BYTES_MAX: Final = 200_000  # what the kernel takes as one message
IMPORTED: Final = (
    *("dray.cli.__main__", "dray.cli.base.connection", "dray.cli.views.lists"),
    *("dray.client", "dray.compose.loading", "dray.cli.workflows.wait.converged"),
    *("dray.cli.views.status_and_explain", "dray.deploy.deployment", "rich.table"),
)


def ask(
    host: Host, arguments: Sequence[str], environment: Mapping[str, str], limit_s: float
) -> subprocess.CompletedProcess[str]:
    """Run the command on a host to its end.

    Raises:
        LabError: The host is off.
        TimeoutError: The command took longer, and was killed.
    """
    with (
        _connected(host) as asked,
        tempfile.TemporaryFile("w+") as out,
        tempfile.TemporaryFile("w+") as err,
    ):
        request = json.dumps([list(arguments), dict(environment)]).encode()
        socket.send_fds(asked, [request], [out.fileno(), err.fileno()])
        asked.settimeout(limit_s)
        try:
            status = int(asked.recv(REQUEST_BYTES_MAX))
        except TimeoutError as error:
            raise TimeoutError(f"dray {' '.join(arguments)} took {limit_s:g} s") from error
        for file in (out, err):
            file.seek(0)
        return subprocess.CompletedProcess(["dray", *arguments], status, out.read(), err.read())


def _connected(host: Host) -> socket.socket:
    """Connect to the process on a host that answers, which ends with the host's power."""
    # One per release: a distribution's upgrade removes the modules of a running Python.
    inside = f"/run/dray-ask-{host.setup.release or 'own'}.sock"
    path = str(host.outside_path(inside))
    asked = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        asked.connect(path)
    except FileNotFoundError, ConnectionRefusedError:
        from tests.lab.bundle import find_python  # this file also runs where `tests` is not

        host.exec([find_python(), "-P", __file__, inside])
        asked.connect(path)
    return asked


def _serve(path: str) -> NoReturn:
    """Answer in the background; return to the caller when questions can be asked."""
    for name in IMPORTED:
        importlib.import_module(name)
    gc.freeze()  # or a collection in a child would copy all of these pages
    Path(path).unlink(missing_ok=True)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listening.bind(path)
    listening.listen()
    if os.fork():
        os._exit(0)
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(null, stream)
    while True:
        asked, _ = listening.accept()
        if os.fork() == 0:
            listening.close()
            _answer(asked)
        asked.close()
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def _answer(asked: socket.socket) -> NoReturn:
    """Run one command, and end it when nobody waits for it any more."""
    request, streams, _, _ = socket.recv_fds(asked, REQUEST_BYTES_MAX, 2)
    arguments, environment = json.loads(request)
    process_id = os.fork()
    if process_id == 0:
        asked.close()
        _become(arguments, environment, streams)
    ended = open_process(process_id)
    if ended not in select.select([ended, asked.fileno()], [], [])[0]:
        os.kill(process_id, signal.SIGKILL)
    _, status = os.waitpid(process_id, 0)
    with contextlib.suppress(OSError):
        asked.send(str(os.waitstatus_to_exitcode(status)).encode())
    os._exit(0)


def _become(arguments: list[str], environment: dict[str, str], streams: list[int]) -> NoReturn:
    for number, stream in enumerate(streams, start=1):
        os.dup2(stream, number)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["dray", *arguments]
    command: Any = importlib.import_module("dray.cli.__main__")
    sys.exit(command.main())


if __name__ == "__main__":
    _serve(sys.argv[1])
