"""Installs the Docker CLI plugin through which `docker compose` reaches imported projects. Blocks.

The plugin is a script that comes before the real Compose in Docker's search path. It exists while
the host has the record of at least one project. Every user can read both, and neither is secret.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from dray.utils.atomic_files import write_file

# Docker searches these in this order, after the user's own directory.
_PLUGIN_DIRECTORIES: Final = (
    "usr/local/lib/docker/cli-plugins",
    "usr/local/libexec/docker/cli-plugins",
    "usr/lib/docker/cli-plugins",
    "usr/libexec/docker/cli-plugins",
)
_UNCOVERED_PATTERNS: Final = (
    *("usr/local/bin/docker-compose", "usr/bin/docker-compose", "snap/bin/docker-compose"),
    *("root/.docker/cli-plugins/docker-compose", "home/*/.docker/cli-plugins/docker-compose"),
)
_UNCOVERED_MAX: Final = 10
_MARKER: Final = "# Written by dray, which removes it with the last imported project."
_SCRIPT: Final = """#!/bin/sh
{marker}
real=
for path in {candidates}; do
    if [ -x "$path" ]; then real=$path; break; fi
done
if [ "$1" = docker-cli-plugin-metadata ]; then
    echo '{{"SchemaVersion": "0.1.0", "Vendor": "dray", "ShortDescription": "Docker Compose"}}'
    exit
fi
if [ -n "$real" ] && {{ [ "$1" = __complete ] || [ ! -d {records} ]; }}; then exec "$real" "$@"; fi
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
        return self.root / _PLUGIN_DIRECTORIES[0] / "docker-compose"

    @property
    def _displaced_path(self) -> Path:
        """Where a Compose goes that was installed at `path`; Docker ignores this name."""
        return self.path.with_name("compose.before-dray")

    @property
    def _records(self) -> Path:
        return self.root / "var/lib/dray-compose"

    def find_obstacle(self) -> str:
        """Return why it cannot be installed; empty: it can."""
        directory = next(path for path in self.path.parents if path.is_dir())
        return "" if os.access(directory, os.W_OK) else f"{directory} is not writable"

    def list_uncovered_programs(self) -> list[str]:
        """Return the programs that run the real Compose without asking the plugin."""
        found = (path for pattern in _UNCOVERED_PATTERNS for path in self.root.glob(pattern))
        paths = (path for path in found if path.resolve() != self.path.resolve())
        return [str(path) for path in paths if str(path).isprintable()][:_UNCOVERED_MAX]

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
        _make_public_directory(self._records)
        content = json.dumps(asdict(project)).encode()
        write_file(self._records / f"{project.name}.json", content, mode=0o644)
        self.refresh()

    def remove_project(self, name: str) -> None:
        """Give a project's commands back to Compose."""
        (self._records / f"{name}.json").unlink(missing_ok=True)
        if not self.list_projects():
            self.remove()

    def refresh(self) -> None:
        """Write the script if it is needed; an upgrade changes the path of dray's Python."""
        if not self.list_projects():
            return
        _make_public_directory(self.path.parent)
        if os.path.lexists(self.path) and not self._is_installed():
            self.path.replace(self._displaced_path)
        others = (self.root / directory / "docker-compose" for directory in _PLUGIN_DIRECTORIES[1:])
        script = _SCRIPT.format(
            marker=_MARKER,
            candidates=shlex.join(map(str, (self._displaced_path, *others))),
            records=shlex.quote(str(self._records)),
            python=shlex.quote(sys.executable),
            root=shlex.quote(str(self.root)),
        )
        write_file(self.path, script.encode(), mode=0o755)

    def remove(self) -> None:
        """Remove the script and all records, and put a displaced Compose back."""
        if self._is_installed():
            self.path.unlink()
        if os.path.lexists(self._displaced_path) and not os.path.lexists(self.path):
            self._displaced_path.rename(self.path)
        if self._records.is_dir():
            for path in self._records.iterdir():
                path.unlink()
            self._records.rmdir()

    def _is_installed(self) -> bool:
        with contextlib.suppress(FileNotFoundError), self.path.open("rb") as file:
            return _MARKER.encode() in file.read(200)
        return False


def _make_public_directory(path: Path) -> None:
    """Create a directory that all users can read, whatever the daemon's umask."""
    for directory in reversed((path, *path.parents)):
        if not directory.is_dir():
            directory.mkdir()
            directory.chmod(0o755)
