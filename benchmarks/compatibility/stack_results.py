"""What became of each stack on Docker Swarm and on dray, in a file that several sittings share."""

from __future__ import annotations

import fcntl
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeAlias

from benchmarks.cluster.node_failure_scenarios import as_json
from benchmarks.support.provenance import about

__all__ = ["Results", "Row", "is_missing"]

Row: TypeAlias = dict[str, Any]
WAITS: Final = re.compile(r"node \S+ is down")
"""Why a service does not run that dray holds on the node with its data. Swarm starts it elsewhere,
with an empty volume."""
COMMAND: Final = "python -m benchmarks.compatibility.stack_comparison --stacks FOLDER --into FILE"


class Results:
    """One record a stack; each is written as soon as it is known."""

    def __init__(self, file: Path | None) -> None:
        """Begin with what the file has; None: keep all in memory."""
        self._file = file
        self._told = {**about("stack_comparison"), "command": COMMAND}
        self.records: dict[str, Row] = {}
        with self._locked():
            pass

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Read the file, and write it anew at the end: others may do so meanwhile."""
        if self._file is None:
            yield
            return
        with self._file.open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            stacks = json.loads(file.read() or '{"stacks": []}')["stacks"]
            self.records = {each["stack"]: each for each in stacks}
            for each in stacks:
                each.pop("differences", None)
            yield
            file.truncate(0)
            file.write(self.text())

    def keep(self, path: str, more: Row) -> None:
        """Add to what is known of a stack."""
        with self._locked():
            self.records[path] = self.records.get(path, {"stack": path}) | more

    def text(self) -> str:
        """Return all as JSON."""
        rows = [
            each | ({"differences": found} if (found := differences(each)) else {})
            for _, each in sorted(self.records.items())
        ]
        return as_json({**self._told, "summary": summary(rows), "stacks": rows})


def is_missing(kept: Mapping[str, Row], path: str, way: str) -> bool:
    """Return whether a stack has not been seen to the end."""
    record = kept.get(path, {})
    if "refused" in record.get("swarm", {}):  # there is nothing to compare with
        return False
    return bool(record.get(way, {"is_unfinished": True}).get("is_unfinished"))


def differences(record: Row) -> list[str]:
    """Return what dray does not do for a stack, and Swarm does."""
    swarm, dray = record.get("swarm") or {}, record.get("dray") or {}
    if "running" not in swarm or not dray:
        return []
    if "running" not in dray:
        return [f"{key}: {said}" for key, said in dray.items()]
    found = [
        f"{service}: {dray['running'][service]} of {count} run"
        for service, count in swarm["running"].items()
        if dray["running"][service] < count
    ]
    for service, names in dray.get("names_missing", {}).items():
        known = set(swarm.get("names_missing", {}).get(service, ()))
        found += [f"{service}: does not find {name}" for name in names if name not in known]
    for service, why in dray.get("away_without_a_host", {}).items():
        is_there = service not in swarm.get("away_without_a_host", {})
        if is_there and not WAITS.fullmatch(why):
            found.append(f"{service}: does not run without its host: {why}")
    for service in dray.get("away_for_good", ()):
        if service not in swarm.get("away_for_good", ()):
            found.append(f"{service}: does not run when its host is back")
    return found


def summary(records: Sequence[Row]) -> Row:
    """Return how many stacks do on dray what they do on Swarm."""
    both = [each for each in records if "refused" not in each.get("swarm", {"refused": ""})]
    same = [each for each in both if "dray" in each and "differences" not in each]
    whys = [(each["dray"].get("away_without_a_host") or {}).values() for each in same]
    waiting = [each for each in whys if any(map(WAITS.fullmatch, each))]
    unfinished = [each for each in both if is_missing({"": each}, "", "dray")]
    return {
        "stacks": len(records),
        "on_swarm": len(both),
        "the_same_on_dray": len(same),
        "of_these_some_service_waits_for_its_data": len(waiting),
        "not_seen_to_the_end": len(unfinished),
    }
