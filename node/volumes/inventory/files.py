"""Reads a bounded part of a directory tree, in threads that a hanging mount may keep."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import stat
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from dray.cluster.directories import PLACEHOLDER_FILE_NAMES
from dray.data.catalogue import STORE_BY_FILE, Store, identify_file_name, is_disposable_path

READ_TIMEOUT_S: Final = 1.5
LATE_RESULT_TTL_S: Final = 30.0  # several retries of a task that waits
THREADS_MAX: Final = 256  # those that hang never end
ENTRIES_MAX: Final = 5_000
_TOP_ENTRIES_MAX: Final = 8  # a database's volume has few; this runs for each volume every minute
_WALK_TIMEOUT_S: Final = 0.2
_DATABASE_DEPTH_MAX: Final = 3  # directories between the mount and the files: `18/docker`
_POSTGRES_SUBDIRECTORIES: Final = ("data", "pgdata", *(f"{n}/docker" for n in range(18, 26)))
_LASTING_FILES: Final = (
    *(name for name, store in STORE_BY_FILE.items() if not store.is_cache),
    *(f"{inner}/PG_VERSION" for inner in _POSTGRES_SUBDIRECTORIES),
)


@dataclass(frozen=True, slots=True)
class Contents:
    """What a path contains; the fields are those of `DataEntry`.

    Attributes:
        database_directory: Where the database's files are, relative to the path.
    """

    exists: bool = False
    has_content: bool = False
    database: str = ""
    database_directory: str = ""
    size_bytes: int = 0
    is_partial: bool = False
    modified_unix_s: float = 0.0
    is_file: bool = False


@dataclass(frozen=True, slots=True)
class Unknown:
    """The result of a read that has failed or not ended; it is neither true nor false.

    Attributes:
        is_top_readable: Only the access to a subdirectory was denied.
    """

    cause: str
    is_top_readable: bool = False

    def __bool__(self) -> bool:
        raise AssertionError("an unknown result was used as yes or no")


def read_contents(path: str, timeout_s: float = _WALK_TIMEOUT_S) -> Contents:
    """Return what a file or a directory contains, without following links below it; blocks.

    Raises:
        OSError: The path may exist, but cannot be read.
    """
    try:
        root = os.stat(path)
    except FileNotFoundError, NotADirectoryError, ValueError:
        return Contents()
    if not stat.S_ISDIR(root.st_mode):
        return Contents(
            True, True, size_bytes=root.st_size, modified_unix_s=root.st_mtime, is_file=True
        )
    deadline_s = time.monotonic() + timeout_s
    # By name first: the walk may end before it has listed a large directory.
    known = (store for name, store in STORE_BY_FILE.items() if os.path.lexists(f"{path}/{name}"))
    database, directory = next(known, None), "."
    has_files, is_partial, size_bytes, modified_unix_s = False, False, 0, 0.0
    try:
        for count, (parents, name, status) in enumerate(_walk(path, root.st_dev)):
            store = identify_file_name(name) if len(parents) <= _DATABASE_DEPTH_MAX else None
            if store and _is_main_store(store, parents, database, directory):
                database, directory = store, "/".join(parents) or "."
            if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                has_files |= name not in PLACEHOLDER_FILE_NAMES
                size_bytes += status.st_size
                modified_unix_s = max(modified_unix_s, status.st_mtime)
            if count >= ENTRIES_MAX or (has_files and time.monotonic() > deadline_s):
                is_partial = True
                break
    except PermissionError:  # as on NFS with `root_squash`
        if not database:
            raise
        is_partial = True
    engine = database.name if database else ""
    return Contents(
        True, has_files or is_partial, engine, directory, size_bytes, is_partial, modified_unix_s
    )


def _is_main_store(
    store: Store, parents: tuple[str, ...], earlier: Store | None, earlier_directory: str
) -> bool:
    """Return whether a store matters more than one found earlier; all-in-one images have many."""
    if not store.programs:  # it may be a library, which caches use too
        return earlier is None and not is_disposable_path("/volume/" + "/".join(parents))
    if earlier is None or not earlier.programs:
        return True
    return earlier.is_cache and not store.is_cache and earlier_directory != "."


def read_contents_without_timeout(path: str) -> Contents:
    """Like `read_contents`, with a result that does not depend on the speed of the disk."""
    return read_contents(path, math.inf)


def has_lasting_database(directory: str) -> bool:
    """Return whether a database that is no cache is at the top of a directory; blocks briefly."""
    # `access` raises no exception for a missing file, which makes it much faster than `lexists`.
    return any(
        os.access(f"{directory}/{n}", os.F_OK, follow_symlinks=False) for n in _LASTING_FILES
    )


def has_database_near_top(directory: str) -> bool:
    """Like `has_lasting_database`, but also in the first subdirectories, as with `PGDATA`."""
    with os.scandir(directory) as entries:
        first = itertools.islice(entries, _TOP_ENTRIES_MAX)
        inner = [entry.path for entry in first if entry.is_dir(follow_symlinks=False)]
    return any(map(has_lasting_database, (directory, *inner)))


def _walk(path: str, device: int) -> Iterator[tuple[tuple[str, ...], str, os.stat_result]]:
    """Yield the entries of one file system, breadth first, each with the directories above it."""
    pending = deque[tuple[str, ...]]([()])
    while pending:
        parents = pending.popleft()
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(os.path.join(path, *parents)) as entries,
        ):
            for entry in entries:
                try:
                    status = entry.stat(follow_symlinks=False)
                except FileNotFoundError:
                    continue
                yield parents, entry.name, status
                is_reserved = entry.name == "lost+found" and not os.access(entry.path, os.R_OK)
                if stat.S_ISDIR(status.st_mode) and status.st_dev == device and not is_reserved:
                    pending.append((*parents, entry.name))


class PathReader:
    """Calls blocking functions of a path, outside the event loop's shared pool of threads.

    Callers share a running call, so a path that hangs takes one thread and delays them only once.
    A result that arrives after the timeout is kept for a while, so a caller that retries gets it.
    """

    def __init__(self, timeout_s: float = READ_TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._calls: dict[tuple[object, str], tuple[asyncio.Future[Any], float]] = {}

    async def call[Result](self, function: Callable[[str], Result], path: str) -> Result | Unknown:
        """Return the function's result, or why there is none: a timeout or an `OSError`."""
        loop, key = asyncio.get_running_loop(), (function, path)

        def finish(result: Result | Unknown) -> None:
            future.set_result(result)
            if loop.time() >= deadline_s:
                loop.call_later(LATE_RESULT_TTL_S, self._calls.pop, key)
            else:
                del self._calls[key]

        def run() -> None:
            result = _call_blocking(function, path)
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(finish, result)

        if key not in self._calls:
            if sum(not call.done() for call, _ in self._calls.values()) >= THREADS_MAX:
                return Unknown("too many other reads hang")
            threading.Thread(target=run, name="read-path", daemon=True).start()
            self._calls[key] = (loop.create_future(), loop.time() + self._timeout_s)
        future, deadline_s = self._calls[key]
        await asyncio.wait({future}, timeout=max(0.0, deadline_s - loop.time()))
        return future.result() if future.done() else Unknown("no response yet")


def _call_blocking[Result](function: Callable[[str], Result], path: str) -> Result | Unknown:
    try:
        return function(path)
    except OSError as error:
        is_below = str(error.filename).startswith(f"{path}/")
        cause = error.strerror or type(error).__name__
        return Unknown(cause, is_top_readable=is_below and isinstance(error, PermissionError))
    except ValueError:
        return Unknown("invalid path")
