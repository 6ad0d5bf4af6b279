"""Finds the Compose files that a selection means, by the rules of `docker compose`.

Files named by `-f` come first, then `$COMPOSE_FILE`, which `.env` may hold as well, then the first
of the usual names in the project's directory or the nearest directory above it, with its override
file.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.compose import FileSystem, LoadRequest, Problem, SecretResolver
from dray.compose.parse.dotenv import ENV_FILE_BYTES_MAX, EnvFileError, parse_env_file
from dray.compose.variables import PROCESS_VARIABLES
from dray.errors import UsageError
from dray.files import STANDARD_INPUT, DiskFiles
from dray.model import string_map

DEFAULT_FILE_NAMES: Final = (
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
)
_OVERRIDE_FILE_NAMES: Final = tuple(
    name.replace(".y", ".override.y") for name in DEFAULT_FILE_NAMES
)
# Pipes have no project directory.
PIPE_PATH_PREFIXES: Final = (STANDARD_INPUT, "/dev/fd/", "/proc/self/fd/")


@dataclass(frozen=True, slots=True)
class FileSelection:
    """The Compose files and how to read them; what is empty has the default of `docker compose`."""

    files: Sequence[str] = ()
    project_name: str | None = None
    project_directory: str | None = None
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    allow_ignored: bool = False


def build_load_request(
    selection: FileSelection,
    environment: Mapping[str, str],
    folder: str,
    files: FileSystem,
    resolver: SecretResolver | None = None,
) -> LoadRequest:
    """Build the Compose loader's request from the flags and the environment.

    Args:
        folder: The working directory, absolute.
        files: Where `.env` and the usual names are looked for.
        resolver: Decrypts env files.

    Raises:
        UsageError: No file is named and none is found, or an env file is malformed.
    """
    directory = selection.project_directory and _make_absolute_path(
        folder, selection.project_directory
    )
    env_files: list[str] = list(selection.env_files) or [
        path
        for entry in environment.get("COMPOSE_ENV_FILES", "").split(",")
        if (path := entry.strip())
    ]
    paths: list[str] = list(selection.files or ())
    applied_variables = PROCESS_VARIABLES.intersection(environment)
    warnings: list[Problem] = []
    if not paths:
        base = directory or folder
        environment = _with_env_files(env_files, environment, folder, base, files, resolver)
        paths = _parse_compose_file_variable(environment) or _find_default_files_upwards(
            base, files.exists, warnings
        )
        if not paths:
            raise UsageError(
                f"there is no {DEFAULT_FILE_NAMES[0]} in {base} or above it",
                hint="name a Compose file with -f",
                context={"missing": "file"},
            )
    if "-" in paths or paths[0].startswith(PIPE_PATH_PREFIXES):
        if not directory:
            warnings += _check_piped_directory(paths, folder)
        paths = [STANDARD_INPUT if path == "-" else path for path in paths]
        directory = directory or folder
    profiles = selection.profiles or [
        name.strip() for name in environment.get("COMPOSE_PROFILES", "").split(",")
    ]
    entered = environment.get("PWD", "") if isinstance(files, DiskFiles) else ""
    base = directory or os.path.dirname(_make_absolute_path(folder, paths[0]))
    is_linked = os.path.islink(entered) and os.path.realpath(entered) == base
    return LoadRequest(
        files=tuple(_make_absolute_path(folder, path) for path in paths),
        project_name=selection.project_name or environment.get("COMPOSE_PROJECT_NAME") or None,
        project_directory=directory or None,
        profiles=tuple(name for name in profiles if name),
        environment=string_map(environment),
        env_files=tuple(_make_absolute_path(folder, path) for path in env_files)
        if env_files
        else None,
        allow_ignored=selection.allow_ignored,
        applied_variables=applied_variables,
        warnings=tuple(warnings),
        directory_link=entered if is_linked else "",
    )


def _check_piped_directory(paths: Sequence[str], directory: str) -> list[Problem]:
    """Warn if Compose would choose another project directory: that of the first real file."""
    first = _make_absolute_path(directory, next((path for path in paths if path != "-"), "-"))
    if first.startswith(PIPE_PATH_PREFIXES) or os.path.dirname(first) == directory:
        return []
    message = f"with `-f -` the project directory is {directory}, not that of {first}"
    return [Problem(None, "", message, "choose one with --project-directory")]


def _with_env_files(
    env_files: list[str],
    environment: Mapping[str, str],
    directory: str,
    base: str,
    files: FileSystem,
    resolver: SecretResolver | None,
) -> Mapping[str, str]:
    """Return the environment plus the env files' variables; the environment takes precedence."""
    added: dict[str, str] = {}
    for path in env_files or [os.path.join(base, ".env")]:
        absolute_path = _make_absolute_path(directory, path)
        is_file = files.exists(absolute_path) and not files.exists(f"{absolute_path}/.")
        content = files.read(absolute_path, ENV_FILE_BYTES_MAX) if is_file else None
        if content is None or len(content) > ENV_FILE_BYTES_MAX:
            continue  # the loader reports the problem
        try:
            parse_env_file(absolute_path, content, added, environment.get, resolver)
        except EnvFileError as error:
            raise UsageError(f"{absolute_path}:{error.line}: {error.message}") from None
    return added | dict(environment)


def _parse_compose_file_variable(environment: Mapping[str, str]) -> list[str]:
    separator = environment.get("COMPOSE_PATH_SEPARATOR") or ":"
    return [path for path in environment.get("COMPOSE_FILE", "").split(separator) if path]


def _find_default_files_upwards(
    directory: str, exists: Callable[[str], bool], warnings: list[Problem]
) -> list[str]:
    while True:
        base = _find_first_existing_file(directory, DEFAULT_FILE_NAMES, exists, warnings)
        if base:
            override = _find_first_existing_file(directory, _OVERRIDE_FILE_NAMES, exists, warnings)
            return [base, override] if override else [base]
        parent = os.path.dirname(directory)
        if parent == directory:
            return []
        directory = parent


def _find_first_existing_file(
    directory: str, names: tuple[str, ...], exists: Callable[[str], bool], warnings: list[Problem]
) -> str:
    existing = [name for name in names if exists(os.path.join(directory, name))]
    if len(existing) > 1:
        message = f"{existing[0]} is used, and not {' or '.join(existing[1:])} beside it"
        warnings.append(Problem(None, "", message, "keep one, or name the files with -f"))
    return os.path.join(directory, existing[0]) if existing else ""


def _make_absolute_path(directory: str, path: str) -> str:
    return os.path.normpath(os.path.join(directory, path))
