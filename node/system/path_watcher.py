"""Waits with inotify until a file changes, or a directory on the way to it appears."""

from __future__ import annotations

import asyncio
import ctypes
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_EVENT: Final = struct.Struct("iIII")  # watch, mask, cookie, length of the name that follows
_APPEARANCES: Final = 0x80 | 0x100 | 0x400 | 0x800  # MOVED_TO, CREATE, DELETE_SELF, MOVE_SELF
_CHANGES: Final = 0x4 | 0x8 | 0x40 | 0x200  # ATTRIB, CLOSE_WRITE, MOVED_FROM, DELETE
_FLAGS: Final = 0x0100_0000 | 0x2000_0000  # ONLYDIR, MASK_ADD
_READ_BYTES: Final = 65_536


class PathWatcher:
    """Notices one change. It can miss one, for example on NFS, so callers also need a timeout."""

    def __init__(self) -> None:
        self._descriptor: int = _LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._names: set[tuple[int, bytes]] = set()

    def add(self, paths: Iterable[Path]) -> None:
        """Watch files that may not exist yet. Blocks."""
        for path in paths:
            entry = next(entry for entry in (path, *path.parents) if os.path.isdir(entry.parent))
            mask = _FLAGS | _APPEARANCES | (_CHANGES if entry == path else 0)
            watch = _LIBC.inotify_add_watch(self._descriptor, os.fsencode(entry.parent), mask)
            self._names.add((watch, os.fsencode(entry.name)))

    async def wait(self) -> None:
        """Return once a path has changed since it was added; never, if the kernel has refused."""
        loop, changed = asyncio.get_running_loop(), asyncio.Event()
        if self._descriptor < 0:
            await changed.wait()
        loop.add_reader(self._descriptor, self._read_events, changed)
        try:
            await changed.wait()
        finally:
            loop.remove_reader(self._descriptor)

    def close(self) -> None:
        """Stop watching."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _read_events(self, changed: asyncio.Event) -> None:
        data, offset = os.read(self._descriptor, _READ_BYTES), 0
        while offset < len(data):
            watch, _, _, length = _EVENT.unpack_from(data, offset)
            offset += _EVENT.size + length
            name = data[offset - length : offset].rstrip(b"\0")
            if not name or (watch, name) in self._names:  # no name: the directory, or an overflow
                changed.set()
