"""Opens or inherits the Unix socket on which Docker's API is served."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path

from dray.errors import FailedPrecondition


@contextlib.contextmanager
def listen_on_unix_socket(path: Path) -> Iterator[socket.socket]:
    """Listen on an owner-only socket, and remove its file when the block exits.

    Raises:
        FailedPrecondition: The path is taken, or cannot be made.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _remove_stale_socket(path)
            listener.bind(str(path))
            # Nobody can connect before `listen`. A umask would also apply to other threads.
            path.chmod(0o600)
            listener.listen()
        except OSError as error:
            reason = error.strerror or str(error)
            raise FailedPrecondition(
                f"cannot listen on {path}: {reason}", hint="choose another path with --socket"
            ) from error
        try:
            yield listener
        finally:
            path.unlink(missing_ok=True)


def inherit_sockets(numbers: Sequence[int]) -> list[socket.socket]:
    """Return sockets that another process has opened, listens on, and keeps open.

    Raises:
        FailedPrecondition: One of them is no such socket.
    """
    try:
        return [socket.socket(fileno=number) for number in numbers]
    except OSError as error:
        raise FailedPrecondition(
            f"these file descriptors are not sockets: {', '.join(map(str, numbers))}",
            hint="leave out --listeners",
        ) from error


def _remove_stale_socket(path: Path) -> None:
    """Remove the socket of a server that was killed."""
    if not path.is_socket():
        return  # never remove another kind of file; bind will fail
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink(missing_ok=True)
            return
    raise FailedPrecondition(f"another program serves {path} already", hint="stop it first")
