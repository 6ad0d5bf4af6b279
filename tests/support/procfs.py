"""Reads /proc about processes; a vanished process counts as none."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_EXEC_LOOKS: Final = 20


def pids() -> set[int]:
    """Return the ids of all processes that this PID namespace shows."""
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the command's name; none when it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def start(pid: int) -> str:
    """Return a process's start time in clock ticks since boot, or "" when it is gone."""
    fields = stat(pid)
    return fields[19] if fields else ""


def is_running(pid: int) -> bool:
    """Return whether a process exists and is more than a zombie."""
    fields = stat(pid)
    return bool(fields) and fields[0] not in "ZX"


def command(pid: int) -> str:
    """Return the start of a process's command line, or "" when it is gone."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()[:200].strip()
    except OSError:
        return ""


def variable(pid: int, name: str) -> str | None:
    """Return a variable of the environment that a process started with, if we may read it.

    The kernel shows none for the moment in which a process starts another program.
    """
    prefix = f"{name}=".encode()
    try:
        for _ in range(_EXEC_LOOKS):
            entries = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            if entries != [b""] or stat(pid)[1:2] in (["0"], ["2"], []):  # threads of the kernel
                break
            time.sleep(0.001)
    except OSError:
        return None
    found = [entry for entry in entries if entry.startswith(prefix)]
    return found[0].removeprefix(prefix).decode(errors="replace") if found else None


def list_ancestors(pid: int) -> Iterator[int]:
    """Yield a process's parent, then the parent of that one, and so on."""
    while pid > 1 and (fields := stat(pid)):
        pid = int(fields[1])
        yield pid


def descends(pid: int, ancestor: int) -> bool:
    """Return whether a process lies below another one."""
    return ancestor in list_ancestors(pid)


def descendants(top: int) -> set[int]:
    """Return every process below another one."""
    children: dict[int, list[int]] = {}
    for pid in pids():
        fields = stat(pid)
        if fields:
            children.setdefault(int(fields[1]), []).append(pid)
    found: set[int] = set()
    waiting = [top]
    while waiting:
        below = children.get(waiting.pop(), [])
        found.update(below)
        waiting.extend(below)
    return found
