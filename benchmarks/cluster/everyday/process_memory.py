"""Measures the memory of a host's processes as if they were alone on a machine.

Five hosts of the lab run the same programs, whose files are in memory once, and PSS divides them
among all: on a machine of its own each would pay for them alone.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

import psutil

__all__ = ["alone_bytes", "pages_of", "shared_bytes"]

MAPPING: Final = re.compile(r"[0-9a-f]+-[0-9a-f]+ \S+ (\S+) (\S+) (\d+)\s*(.*)")


def alone_bytes(pids: Collection[int]) -> int:
    """Return the memory of processes: their own pages, and those of each file once."""
    own, files = 0, dict[tuple[str, ...], int]()
    for pid in pids:
        try:
            text = Path(f"/proc/{pid}/smaps").read_text()
        except OSError:  # it has ended
            continue
        anonymous, mapped = pages_of(text)
        own += anonymous
        for part, size_bytes in mapped.items():
            files[part] = max(files.get(part, 0), size_bytes)
    return own + sum(files.values())


def shared_bytes(pids: Collection[int]) -> int:
    """Return the PSS of processes, in which all hosts share the pages of files."""
    found = 0
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            found += psutil.Process(pid).memory_full_info().pss
    return found


def pages_of(smaps: str) -> tuple[int, dict[tuple[str, ...], int]]:
    """Return the bytes of a process's own pages, and those of each part of a file that it maps.

    Args:
        smaps: Content of its `/proc/PID/smaps`.
    """
    own, files = 0, dict[tuple[str, ...], int]()
    part: tuple[str, ...] = ()
    resident = 0
    for line in smaps.splitlines():
        if found := MAPPING.fullmatch(line):
            part = found.groups()
            continue
        name, _, rest = line.partition(":")
        if name == "Rss":
            resident = int(rest.split()[0]) * 1024
        elif name == "Anonymous":
            anonymous = int(rest.split()[0]) * 1024
            own += anonymous
            if resident > anonymous:
                files[part] = files.get(part, 0) + resident - anonymous
    return own, files
