"""Reads the list of projects, and makes a fresh copy of one for each deployment."""

import json
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.lab import upstream
from tests.lab.process import run

DEFAULT_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")


@dataclass(frozen=True, slots=True)
class Project:
    """A line of `list.tsv`; `arguments` are the `-f` and `--env-file` that its README gives."""

    name: str
    directory: str
    arguments: str
    repository: str
    commit: str


@dataclass(frozen=True, slots=True)
class Checkout:
    """A copy of a project and of the user's home directory, both below `root`.

    Attributes:
        arguments: The project's arguments, with every Compose file named.
        config: The output of `docker compose config`.
    """

    root: Path
    directory: Path
    arguments: tuple[str, ...]
    environment: dict[str, str]
    config: dict[str, Any]

    def is_local(self, path: str) -> bool:
        """Return whether a path is on the user's computer, rather than on a server."""
        return Path(path).is_relative_to(self.root)


def read_projects(corpus: Path) -> list[Project]:
    """Return the projects of a directory, in the order of its list."""
    lines = (corpus / "list.tsv").read_text().splitlines()
    return [Project(*line.split("\t")) for line in lines if line]


def find_compose() -> str:
    """Return the path of the pinned release of Compose."""
    return str(upstream.build("compose") / "docker-compose")


def copy_project(corpus: Path, project: Project, root: Path) -> Checkout:
    """Copy a project into the new directory `root`, with its owners and modes."""
    root.mkdir()
    sources = (corpus / Path(project.directory).parts[0], corpus / "home")
    run(["cp", "-a", *filter(Path.exists, sources), root], timeout_s=300)
    directory, arguments = root / project.directory, shlex.split(project.arguments)
    environment = {"HOME": str(root / "home"), "PWD": str(directory)}

    def read_config(*flags: str) -> str:
        command = [find_compose(), *arguments, "config", *flags]
        return run(command, environment=environment, cwd=directory).stdout

    config = json.loads(read_config("--format", "json"))
    if "-f" not in arguments:
        variables = dict(
            line.partition("=")[::2] for line in read_config("--environment").split("\n")
        )
        listed = variables.get("COMPOSE_FILE")
        files = listed.split(":") if listed else _find_default_files(directory)
        arguments += [part for file in files for part in ("-f", file)]
    return Checkout(root, directory, tuple(arguments), environment, config)


def _find_default_files(directory: Path) -> list[str]:
    overrides = [name.replace(".", ".override.") for name in DEFAULT_FILES]
    present = [
        [name for name in names if (directory / name).exists()]
        for names in (DEFAULT_FILES, overrides)
    ]
    return [names[0] for names in present if names]
