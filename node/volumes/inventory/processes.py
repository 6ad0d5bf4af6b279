"""Finds running database servers by their processes, whatever script has started them."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.data.databases import get_program_engine

# These servers change into their data directory.
_ENGINES_IN_DIRECTORY: Final = frozenset({"MySQL", "PostgreSQL", "Redis"})


@dataclass(frozen=True, slots=True)
class ServerProcess:
    """A process of a database server.

    Attributes:
        cgroups: Its control groups, whose paths contain its container's id.
        directory_id: The device and inode of its data directory; None: not known.
    """

    engine: str
    cgroups: str
    directory_id: tuple[int, int] | None

    def serves(self, container_id: str, engine: str, directory_id: tuple[int, int] | None) -> bool:
        """Return whether it is a container's server on the files in a directory."""
        is_own = bool(container_id) and container_id in self.cgroups
        return is_own and self.engine == engine and self.directory_id in (None, directory_id)


def read_server_processes(proc: str) -> frozenset[ServerProcess]:
    """Return the servers in a proc file system; blocks, also on a server's hanging mount."""
    servers = set()
    for pid in filter(str.isdecimal, os.listdir(proc)):
        process = Path(proc, pid)
        with contextlib.suppress(OSError):  # it has exited
            if engine := get_program_engine(os.fsdecode((process / "comm").read_bytes()).strip()):
                cgroups = os.fsdecode((process / "cgroup").read_bytes())
                is_located = engine in _ENGINES_IN_DIRECTORY
                directory_id = read_directory_id(f"{process}/cwd") if is_located else None
                servers.add(ServerProcess(engine, cgroups, directory_id))
    return frozenset(servers)


def read_directory_id(path: str) -> tuple[int, int]:
    """Return a directory's device and inode, which are the same in each of its mounts; blocks."""
    status = os.stat(path)
    return status.st_dev, status.st_ino
