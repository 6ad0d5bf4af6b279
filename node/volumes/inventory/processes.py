"""Finds running database servers by their processes, whatever script has started them."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from dray.data.catalogue import STORE_BY_NAME
from dray.data.databases import get_program_engine


@dataclass(frozen=True, slots=True)
class ServerProcess:
    """A process of a database server.

    Attributes:
        cgroups: Its control groups, whose paths contain its container's id.
        directory_link: A link to its data directory; empty: the process does not reveal it.
    """

    engine: str
    cgroups: str
    directory_link: str

    def is_in(self, container_id: str) -> bool:
        """Return whether it runs in a container."""
        return bool(container_id) and container_id in self.cgroups


def read_server_processes(proc: str) -> frozenset[ServerProcess]:
    """Return the servers in a proc file system; blocks, but touches none of their mounts."""
    servers = set()
    for pid in filter(str.isdecimal, os.listdir(proc)):
        process = Path(proc, pid)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            if engine := get_program_engine(os.fsdecode((process / "comm").read_bytes()).strip()):
                cgroups = os.fsdecode((process / "cgroup").read_bytes())
                link = f"{process}/cwd" if STORE_BY_NAME[engine].runs_in_directory else ""
                servers.add(ServerProcess(engine, cgroups, link))
    return frozenset(servers)


def read_directory_id(path: str) -> tuple[int, int] | None:
    """Return a directory's device and inode, which all its mounts share; None: it is gone."""
    try:
        status = os.stat(path)
    except FileNotFoundError, ProcessLookupError:
        return None
    return status.st_dev, status.st_ino
