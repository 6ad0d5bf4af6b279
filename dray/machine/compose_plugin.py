"""Installs the script through which each Compose of a host reaches imported projects. Blocks.

The script is Docker's first plugin, and stands in for every other `docker-compose`. It exists while
the host has the record of at least one project. Every user can read both, and neither is secret.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import threading
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from dray.machine.compose_programs import (
    DISPLACED_NAME,
    MARKER,
    NAME,
    PLUGIN_DIRECTORIES,
    ProgramDirectory,
    list_program_directories,
)
from dray.utils.atomic_files import write_file
from dray.utils.terminal_text import to_plain_text

_UNCOVERED_MAX: Final = 10
_TEXT_CHARS_MAX: Final = 300
_LOCK: Final = threading.RLock()  # a repair must not bring back what a removal has taken away
# The last candidate is for a container that has mounted the directory at another path.
_SCRIPT: Final = """#!/bin/sh
{marker}
real=
for path in {candidates} "${{0%/*}}/{displaced}"; do
    if [ -x "$path" ] && ! [ "$path" -ef "$0" ]; then real=$path; break; fi
done
if [ "$1" = docker-cli-plugin-metadata ]; then
    echo '{{"SchemaVersion": "0.1.0", "Vendor": "dray", "ShortDescription": "Docker Compose"}}'
    exit
fi
if [ -n "$real" ] && {{ [ "$1" = __complete ] || [ ! -d {records} ]; }}; then exec "$real" "$@"; fi
if [ ! -d {records} ]; then
    echo "dray: this script stands in for Compose, which is not at" {first} >&2
    exit 1
fi
if [ ! -x {python} ]; then
    echo "dray: cannot run" {python}"; if dray is gone, delete" {records} >&2
    exit 1
fi
exec {python} -I -m dray.cli.machine.compose_plugin {root} "$real" "$@"
"""


@dataclass(frozen=True, slots=True)
class ImportedProject:
    """The record of a project that dray has taken over on this host.

    Attributes:
        directory: Its project directory under Compose; empty: unknown.
        engine_socket: The path of the engine that ran it.
        node_id: This host's id in the cluster.
    """

    name: str
    cluster_id: str
    directory: str
    engine_socket: str
    node_id: str = ""


@dataclass(frozen=True, slots=True)
class ComposePlugin:
    """The plugin of one host; tests use another root. Methods raise `OSError`."""

    root: Path = Path("/")

    @property
    def path(self) -> Path:
        """Where Docker finds it."""
        return self.root / PLUGIN_DIRECTORIES[0] / NAME

    @property
    def _records(self) -> Path:
        return self.root / "var/lib/dray-compose"

    def find_obstacle(self) -> str:
        """Return why it cannot be installed; empty: it can."""
        return list_program_directories(self.root)[0].find_obstacle()

    def list_uncovered_programs(self) -> list[str]:
        """Return the programs that the script will not be able to stand in for."""
        paths = (
            str(directory.program)
            for directory in list_program_directories(self.root)
            if os.path.isfile(directory.program) and not _can_cover(directory)
        )
        return [_format_text(path) for path in paths][:_UNCOVERED_MAX]

    def list_watched_paths(self) -> list[Path]:
        """Return the files whose change calls for `refresh`."""
        programs = [directory.program for directory in list_program_directories(self.root)]
        displaced = (program.with_name(DISPLACED_NAME) for program in programs)
        return [self.root / "etc/passwd", *programs, *displaced]

    def list_projects(self) -> list[ImportedProject]:
        """Return the records; a damaged one still has its project's name."""
        projects = []
        for path in sorted(self._records.glob("*.json")):
            try:
                stored = json.loads(path.read_bytes())
                keys = ("cluster_id", "directory", "engine_socket", "node_id")
                fields = (str(stored.get(key, "")) for key in keys)
                projects.append(ImportedProject(path.stem, *fields))
            except ValueError, AttributeError:
                projects.append(ImportedProject(path.stem, "", "", ""))
        return projects

    def add_project(self, project: ImportedProject) -> None:
        """Send a project's commands to dray from now on."""
        with _LOCK:
            _make_public_directory(self._records)
            content = json.dumps(asdict(project)).encode()
            write_file(self._records / f"{project.name}.json", content, mode=0o644)
            if reason := dict(self.refresh()).get(str(self.path)):
                raise OSError(reason)

    def remove_project(self, name: str) -> None:
        """Give a project's commands back to Compose."""
        with _LOCK:
            (self._records / f"{name}.json").unlink(missing_ok=True)
            if not self.list_projects():
                self.remove()

    def refresh(self) -> tuple[tuple[str, str], ...]:
        """Cover new programs, and update the scripts: an upgrade changes the path of dray's Python.

        Returns:
            The first programs that bypass dray, each with the reason.
        """
        uncovered = []
        with _LOCK:
            directories = list_program_directories(self.root) if self.list_projects() else []
            covered = {
                f"{os.path.realpath(directory.program.parent)}/{NAME}"
                for directory in directories
                if directory.program == self.path
                or (os.path.isfile(directory.program) and _can_cover(directory))
            }
            for directory in directories:
                try:
                    if directory.program == self.path:
                        _make_public_directory(self.path.parent)
                    directory.cover(self._build_script, covered)
                except OSError as error:
                    reason = _format_text(error.strerror or str(error))
                    uncovered.append((_format_text(str(directory.program)), reason))
        return tuple(sorted(dict(uncovered[:_UNCOVERED_MAX]).items()))

    def remove(self) -> None:
        """Remove the scripts and all records, and put the displaced programs back."""
        with _LOCK:
            # First, because a script that stays then runs Compose for every project.
            if self._records.is_dir():
                for path in self._records.iterdir():
                    path.unlink()
                self._records.rmdir()
            errors = []
            for directory in list_program_directories(self.root):
                try:
                    directory.uncover()
                except OSError as error:
                    if directory.home is None:  # no user may keep the node from leaving
                        errors.append(error)
            if errors:
                raise errors[0]

    def _build_script(self, displaced: Path) -> bytes:
        candidates = [displaced]
        if displaced.parent == self.path.parent.resolve():  # the plugin that Docker would take
            directories = (self.root / directory for directory in PLUGIN_DIRECTORIES[1:])
            candidates += (d / name for d in directories for name in (DISPLACED_NAME, NAME))
        script = _SCRIPT.format(
            marker=MARKER,
            candidates=shlex.join(map(str, candidates)),
            first=shlex.quote(str(displaced)),
            displaced=DISPLACED_NAME,
            records=shlex.quote(str(self._records)),
            python=shlex.quote(sys.executable),
            root=shlex.quote(str(self.root)),
        )
        return os.fsencode(script)


def _can_cover(directory: ProgramDirectory) -> bool:
    return not (directory.find_obstacle() or directory.is_outside(directory.program.parent))


def _format_text(text: str) -> str:
    return to_plain_text(text)[:_TEXT_CHARS_MAX]


def _make_public_directory(path: Path) -> None:
    """Create a directory that all users can read, whatever the daemon's umask."""
    for directory in reversed((path, *path.parents)):
        if not directory.is_dir():
            directory.mkdir()
            directory.chmod(0o755)
