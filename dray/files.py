"""Reads files and pipes for the Compose loader, with size limits."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import stat
from pathlib import Path
from typing import Final

from dray.errors import DrayError, ErrorCode
from dray.utils import strict_path

STANDARD_INPUT: Final = "/dev/stdin"

_PERMISSION_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM})
_PIPE_WRITER_TIMEOUT_MS: Final = 1000  # for a program to open a named pipe for writing
# What standard input and `<(command)` held, by inode. A process can read them only once, and a
# second load, as by `dray up --watch`, must not find them empty.
_ANONYMOUS_PIPE_CACHE: Final[dict[tuple[int, int], bytes]] = {}


class DiskFiles:
    """The disk as the Compose loader sees it (`dray.compose.FileSystem`)."""

    def __init__(self) -> None:
        """Start with no pipe read."""
        self._stream_contents_by_inode: dict[tuple[int, int], bytes] = {}

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file's content, at most `bytes_max` + 1 bytes of it, or None if there is none.

        Raises:
            DrayError: The file exists and cannot be read (a directory, no permission, a device).
                Pipes and /dev/null are read.
        """
        if "\0" in path:
            return None  # no file has such a name
        file = Path(path)
        try:
            status = file.stat()
            if stat.S_ISREG(status.st_mode) or os.path.samestat(status, os.stat(os.devnull)):
                with file.open("rb") as stream:
                    return stream.read(bytes_max + 1)
            if path != STANDARD_INPUT and not stat.S_ISFIFO(status.st_mode):
                raise DrayError(f"{path} is not a file", code=ErrorCode.INVALID_ARGUMENT)
            is_anonymous = stat.S_ISFIFO(status.st_mode) and not file.resolve().exists()
            cache = _ANONYMOUS_PIPE_CACHE if is_anonymous else self._stream_contents_by_inode
            key = (status.st_dev, status.st_ino)
            if key not in cache:
                cache[key] = _read_stream(path, bytes_max + 1)
            return cache[key][: bytes_max + 1]
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            number = error.errno or 0
            raise DrayError(
                f"cannot read {path}: {os.strerror(number)}",
                code=ErrorCode.FAILED_PRECONDITION,
                hint="check its permissions and its directories'"
                if number in _PERMISSION_ERRNOS
                else "",
            ) from error

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of that name.

        Raises:
            DrayError: That is hidden. A project must not be deployed without an unreadable `.env`.
        """
        return strict_path.exists(path)


def _read_stream(path: str, size_bytes: int) -> bytes:
    """Read a pipe or a terminal to its end; a writer may take as long as it needs.

    Raises:
        DrayError: The file is a named pipe that no program has opened for writing.
    """
    # A blocking open would wait for a writer forever.
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
        descriptor, first = stream.fileno(), b""
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        if not poller.poll(_PIPE_WRITER_TIMEOUT_MS):
            with contextlib.suppress(BlockingIOError):  # there is a writer, and no data yet
                first = os.read(descriptor, 1)
                if not first:
                    message = f"{path} is not a file but a pipe that nothing writes to"
                    raise DrayError(message, code=ErrorCode.INVALID_ARGUMENT)
        os.set_blocking(descriptor, True)
        return first + stream.read(size_bytes - len(first))
