"""Repairs a damaged repository, so that new backups store again what it has lost.

restic stores no data that its index lists, even if the pack with that data is damaged. A repair
saves the intact rest of such packs, and removes them from the index. It changes no snapshot, so an
old one is whole again once a new backup has the same data.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import Final

from dray.errors import DrayError, FailedPrecondition
from dray.restic.failures import Failure, has_failure
from dray.restic.output import Output
from dray.restic.runner import Call, Runner

REPAIR_VERSION: Final = (0, 18)  # its `check` names the damaged packs in JSON
PACKS_MAX: Final = 64  # of about 16 MiB, which stay on the node; with more, the storage is failing
LOCK_ATTEMPTS_MAX: Final = 120  # of 30 s each, while backups run
_REPAIR_ROUNDS_MAX: Final = 2  # a damaged index hides damaged packs
_LISTING_ROUNDS_MAX: Final = 100
_SNAPSHOTS_PER_CALL_MAX: Final = 5_000
_PACK_PROBLEM_PATTERN: Final = r'"message":"(pack [0-9a-f]+|download error|check successful on)'
_LOST_DATA_PATTERN: Final = r"  (file|dir) .*: (removed missing|replaced with empty|not readable)"
_MANUAL_REPAIR_HINT: Final = (
    "add a new backup target, or repair this one with a current restic: "
    "`restic check --read-data` prints the commands"
)


@dataclass(slots=True)
class _Findings:
    """What a check has found that new backups could reuse; snapshots that lack data do not count.

    Attributes:
        problem: Describes the first finding; empty: there is none.
        pack_ids: The packs that restic proposes to repair, also after a broken download.
    """

    problem: str = ""
    pack_ids: list[str] = field(default_factory=list)


async def repair_repository(runner: Runner, cache_directory: str) -> None:
    """Read all of a repository and repair it, until its index lists only intact data.

    Backups can run meanwhile, except while files are replaced.

    Raises:
        DrayError: It may still be damaged.
    """
    findings = await _check(runner, cache_directory)
    for _ in range(_REPAIR_ROUNDS_MAX):
        if not findings.problem:
            return
        if len(findings.pack_ids) > PACKS_MAX:
            raise FailedPrecondition(
                f"{len(findings.pack_ids)} of its files are damaged or missing",
                hint=f"check its storage, then {_MANUAL_REPAIR_HINT}",
            )
        if corrupt := [item for item in findings.pack_ids if await _is_corrupt(runner, item)]:
            await _salvage_packs(runner, corrupt)
        await _run_exclusively(runner, Call(("repair", "index")))  # drops packs that are missing
        findings = await _check(runner, cache_directory)
    if findings.problem:
        raise FailedPrecondition(f"it stays damaged: {findings.problem}", hint=_MANUAL_REPAIR_HINT)


async def list_damaged_snapshots(runner: Runner, snapshot_ids: Sequence[str]) -> set[str]:
    """Return those of some snapshots that need data that the index lacks.

    restic reports a loss once for all snapshots that share a directory, and it would also rewrite
    whole snapshots that an older version has encoded differently. So it is asked again about those
    that it would rewrite without giving a reason.
    """
    damaged: set[str] = set()
    for batch in batched(snapshot_ids, _SNAPSHOTS_PER_CALL_MAX, strict=False):
        undecided = set(batch)
        for _ in range(_LISTING_ROUNDS_MAX):
            lacking, rewritten = await _preview_rewrite(runner, undecided)
            damaged |= lacking
            undecided = rewritten - lacking if lacking else set()
            if not undecided:
                break
        damaged |= undecided  # so many share a damaged directory
    return damaged


async def _preview_rewrite(runner: Runner, snapshot_ids: set[str]) -> tuple[set[str], set[str]]:
    """Return the snapshots for which restic reports a loss, and those that it would rewrite."""
    current, lacking, rewritten = "", set[str](), set[str]()

    def read_line(line: str) -> None:
        nonlocal current
        if match := re.match(r"snapshot ([0-9a-f]{8})", line):
            current = match[1]
        elif line.startswith(("would save new snapshot", "would delete empty snapshot")):
            rewritten.add(current)
        elif re.match(_LOST_DATA_PATTERN, line):
            lacking.add(current)

    arguments = ("--no-lock", "repair", "snapshots", "--dry-run", *sorted(snapshot_ids))
    await runner.run_once(Call(arguments, on_line=read_line))
    return (
        {snapshot_id for snapshot_id in snapshot_ids if snapshot_id[:8] in lacking},
        {snapshot_id for snapshot_id in snapshot_ids if snapshot_id[:8] in rewritten},
    )


async def _check(runner: Runner, cache_directory: str) -> _Findings:
    findings, outputs = _Findings(), list[Output]()

    def read_line(line: str) -> None:
        if not findings.problem and (match := re.search(_PACK_PROBLEM_PATTERN, line)):
            findings.problem = re.split(r'["\\[]', line[match.start(1) :])[0][:200].rstrip(": ")

    version = await runner.read_version()
    call = Call(
        ("--no-lock", "--json", "check", "--read-data"),
        on_output=outputs.append,
        on_line=read_line,
        cache_directory=cache_directory,
    )
    try:
        await runner.run_once(call)
    except DrayError as error:
        if version < REPAIR_VERSION and not error.retryable:
            raise FailedPrecondition(
                f"restic {version[0]}.{version[1]} cannot repair it",
                hint=f"use dray's bundle on the nodes, {_MANUAL_REPAIR_HINT}",
            ) from error
        has_finished = any("repository contains errors" in line for line in outputs[0].errors)
        if outputs[0].abort is not None or not has_finished or not outputs[0].summary:
            raise
        findings.pack_ids = outputs[0].summary.get("broken_packs") or []
        if findings.pack_ids or outputs[0].summary.get("suggest_repair_index"):
            findings.problem = findings.problem or "its index does not match its files"
    return findings


async def _is_corrupt(runner: Runner, pack_id: str) -> bool:
    """Return whether a pack downloads completely, and differs from the checksum in its name."""
    try:
        output = await runner.run_once(
            Call(("--no-lock", "--no-cache", "cat", "pack", pack_id), collects_output=True)
        )
    except DrayError as error:
        if has_failure(error, Failure.DAMAGED):  # it is missing
            return False
        raise
    return (await asyncio.to_thread(hashlib.sha256, output.data)).hexdigest() != pack_id


async def _salvage_packs(runner: Runner, pack_ids: Sequence[str]) -> None:
    """Replace packs by their intact parts, and keep the copies that restic makes of them first."""
    kept = runner.work_directory / "damaged-packs"
    await runner.call_file_system(kept.mkdir, 0o700, True, True)
    # restic refuses to replace the copies of an earlier attempt.
    directory = await runner.call_file_system(tempfile.mkdtemp, None, None, kept)
    try:
        await _run_exclusively(runner, Call(("repair", "packs", *pack_ids), directory=directory))
    finally:
        await runner.call_file_system(_keep_copies, Path(directory), kept)


def _keep_copies(directory: Path, kept: Path) -> None:
    for copy in directory.iterdir():
        with contextlib.suppress(FileNotFoundError):  # there is no earlier copy
            if (kept / copy.name).stat().st_size >= copy.stat().st_size:
                continue
        copy.replace(kept / copy.name)
    shutil.rmtree(directory)


async def _run_exclusively(runner: Runner, call: Call) -> None:
    """Run a command once the running backups have ended: another check would cost a download."""
    for _ in range(LOCK_ATTEMPTS_MAX - 1):
        try:
            await runner.run(call)
        except DrayError as error:
            if not has_failure(error, Failure.LOCKED):
                raise
        else:
            return
    await runner.run(call)
