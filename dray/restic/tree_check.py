"""Refuses a snapshot with which restic before 0.20 could write outside the restored directory.

That needs two entries of one name, such as a symbolic link and a directory. No backup has those,
but every node can write to the repository, and a restore runs as root on another one.
"""

from __future__ import annotations

import json

from dray.errors import FailedPrecondition
from dray.restic.runner import Call, Runner


async def refuse_duplicate_names(runner: Runner, snapshot_id: str) -> None:
    """Raise `FailedPrecondition` if a directory has a name twice, or the listing is unreadable."""
    open_directories: list[tuple[str, dict[str, str]]] = [("", {})]  # with their entries' types
    problem = ""

    def read_line(line: str) -> None:
        nonlocal problem
        if problem or not line.startswith("{"):
            return
        try:
            entry = json.loads(line)
        except ValueError:  # it was cut for its length
            problem = "an entry that cannot be listed"
            return
        if entry.get("struct_type") != "node":
            return
        path, kind = entry["path"], entry["type"]
        parent, _, name = path.rpartition("/")
        while len(open_directories) > 1 and open_directories[-1][0] != parent:
            open_directories.pop()
        kinds = open_directories[-1][1]
        # JSON replaces the bytes that are not UTF-8, so the names of two files may look alike.
        if name in kinds and ("\ufffd" not in name or {kind, kinds[name]} != {"file"}):
            problem = f"{path[:200]!r} twice"
        kinds[name] = kind
        if kind == "dir":
            open_directories.append((path, {}))

    await runner.run_once(Call(("--no-lock", "ls", "--json", snapshot_id), on_line=read_line))
    if problem:
        raise FailedPrecondition(
            f"backup {snapshot_id[:8]} has {problem}, so it is not restored",
            hint="restore another backup, and find out who has written this one",
        )
