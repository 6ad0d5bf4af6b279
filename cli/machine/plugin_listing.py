"""Prints `docker compose ls` on an imported server: Compose's projects and the imported ones."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
from collections.abc import Callable, Sequence
from typing import IO, Final

from dray.cli.commands.compose import build_command_parser
from dray.cli.parser.compose_syntax import parse_compose_words
from dray.cli.views.compose.formats import Row, dump_json
from dray.cli.views.compose.resources import tabulate_projects
from dray.cluster.compose_names import resolve_source_file
from dray.errors import DrayError
from dray.machine.compose_plugin import ImportedProject
from dray.utils.memory_files import open_memory_file
from dray.utils.programs import run_program
from dray.utils.terminal_text import escape_line

_CONCURRENT_CALLS_MAX: Final = 4

type _RunDray = Callable[[ImportedProject, Sequence[str]], int]


def print_all_projects(
    compose: Sequence[str],
    projects: Sequence[ImportedProject],
    words: Sequence[str],
    run_dray: _RunDray,
) -> int:
    """Print what can be listed, and fail if that is not everything. Call it before threads start.

    Args:
        compose: The command line of the real Compose, up to `ls`; empty: it is not installed.
        words: What follows `ls`.
    """
    parser = build_command_parser("ls")
    args = parser.parse_args([])
    if unknown := parse_compose_words(parser, words, args):
        parser.error(f"unknown arguments: {' '.join(unknown)}")
    flags = ["--format", "json", *["--all"] * args.all]
    flags += (f"--filter=name={pattern.pattern}" for pattern in args.filter or ())
    rows, is_complete = list[Row](), True
    if compose:
        result = run_program([*compose, *flags], timeout_s=None, stderr=None)
        listed = _parse_rows(result.status, result.output)
        names = {project.name for project in projects}
        rows += (row for row in listed or () if row["Name"] not in names)
        is_complete = listed is not None
    # Each project has a call of its own, since a login can be limited to one.
    for batch in itertools.batched(projects, _CONCURRENT_CALLS_MAX, strict=False):
        with contextlib.ExitStack() as stack:
            outputs = [stack.enter_context(open_memory_file()) for _ in batch]
            calls = list(zip(batch, outputs, strict=True))
            pids = [_start_listing(run_dray, project, flags, output) for project, output in calls]
            for pid, (project, output) in zip(pids, calls, strict=True):
                status = os.waitpid(pid, 0)[1]
                output.seek(0)
                listed = _parse_rows(status, output.read())
                rows += (_add_paths(r, project) for r in listed or () if r["Name"] == project.name)
                is_complete &= listed is not None
    rows.sort(key=lambda row: row["Name"])
    lines = [dump_json(rows)] if args.template == "json" else tabulate_projects(rows)
    for line in (row["Name"] for row in rows) if args.quiet else lines:
        sys.stdout.write(f"{escape_line(line)}\n")
    return 0 if is_complete else 1


def _start_listing(
    run_dray: _RunDray, project: ImportedProject, flags: Sequence[str], output: IO[bytes]
) -> int:
    """Run `dray compose ls` in a child, since a command takes over its process; return the pid."""
    if pid := os.fork():
        return pid
    status = 1
    try:
        os.dup2(output.fileno(), sys.stdout.fileno())
        status = run_dray(project, ["-p", project.name, "ls", *flags])
    except (DrayError, OSError) as error:
        sys.stderr.write(f"dray: cannot list {project.name}: {error}\n")
    finally:  # a child must not return into its parent's code
        os._exit(status)


def _parse_rows(status: int, output: bytes) -> list[Row] | None:
    """Return the projects that a command has listed; None: it has failed."""
    try:
        return None if status else list(json.loads(output) or ())
    except ValueError:
        sys.stderr.write("dray: Compose has printed no list of projects\n")
        return None


def _add_paths(row: Row, project: ImportedProject) -> Row:
    """Make the paths of the Compose files absolute, as scripts pass them to `-f`."""
    if row["ConfigFiles"] == "N/A":
        return row
    paths = (resolve_source_file(project.directory, name) for name in row["ConfigFiles"].split(","))
    return {**row, "ConfigFiles": ",".join(paths)}
