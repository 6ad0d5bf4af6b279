"""Lets the Compose loader read the files of a node, through the cluster's API."""

from __future__ import annotations

import asyncio
import stat
from typing import TYPE_CHECKING

from dray.convert.wire import HOST_FILE_BYTES_MAX
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.client import Client
    from dray.views import HostFile


class NodeFiles:
    """A `FileSystem`. Create it on the client's event loop, and call it from another thread."""

    def __init__(self, client: Client, node: str) -> None:
        self._client = client
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._cache: dict[tuple[str, int, bool], HostFile | None] = {}

    def fetch(self, path: str, bytes_max: int = 0, *, is_mounted: bool = False) -> HostFile | None:
        """Return what is at a path, or None."""
        key = path, min(bytes_max, HOST_FILE_BYTES_MAX), is_mounted
        if key not in self._cache:
            call = self._client.read_compose_file(self._node, path, key[1], is_mounted=is_mounted)
            self._cache[key] = asyncio.run_coroutine_threadsafe(call, self._loop).result().file
        return self._cache[key]

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file's content, at most `bytes_max` + 1 bytes of it; None: there is none."""
        if (file := self.fetch(path, bytes_max + 1)) is None:
            return None
        if not stat.S_ISREG(file.mode):
            raise FailedPrecondition(f"{path} on {self._node} is not a regular file")
        if file.size_bytes > HOST_FILE_BYTES_MAX <= bytes_max:
            raise FailedPrecondition(
                f"{path} on {self._node} is larger than {HOST_FILE_BYTES_MAX:,} bytes",
                hint="run the import in a directory that has the Compose file",
            )
        return file.content

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of that name."""
        return self.fetch(path) is not None
