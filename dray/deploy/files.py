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
from dray.compose.variables import PROCESS_VARIABLES, is_enabled
from dray.errors import DrayError, InvalidCompose, UsageError
from dray.files import STANDARD_INPUT, DiskFiles
from dray.model import string_map

DEFAULT_FILE_NAMES: Final = (
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
)
_OVERRIDE_FILE_NAMES: Final = (
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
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


def build_compose_error(problems: Sequence[Problem]) -> InvalidCompose:
    """Return the error for the problems of a project's files."""
    error = InvalidCompose("\n".join(map(str, problems)))
    error.problems = tuple(map(str, problems))
    return error


def build_load_request(
    selection: FileSelection,
    environment: Mapping[str, str],
    working_directory: str,
    files: FileSystem,
    resolver: SecretResolver | None = None,
) -> LoadRequest:
    """Build the Compose loader's request from the flags and the environment.

    Args:
        working_directory: An absolute path.
        files: Where `.env` and the usual names are looked for.
        resolver: Decrypts env files.

    Raises:
        UsageError: No file is named and none is found, or an env file is malformed.
    """
    directory = selection.project_directory and _make_absolute_path(
        working_directory, selection.project_directory
    )
    env_files = _choose_env_files(selection, environment, working_directory)
    paths: list[str] = list(selection.files or ())
    applied_variables = PROCESS_VARIABLES.intersection(environment)
    warnings: list[Problem] = []
    if not paths:
        base = directory or working_directory
        _check_searchable(base, files)
        read = (os.path.join(base, ".env"),) if env_files is None else env_files
        environment = _with_env_files(read, environment, files, resolver)
        paths = _parse_compose_file_variable(environment)
    is_relative = not os.path.isabs(selection.project_directory or next(iter(paths), ""))
    paths = paths or _find_default_files_upwards(
        directory or working_directory, files.exists, warnings
    )
    if not paths:
        raise UsageError(
            f"there is no {DEFAULT_FILE_NAMES[0]} in {directory or working_directory} or above it",
            hint="name a Compose file with -f",
            context={"missing": "file"},
        )
    paths = [
        _make_absolute_path(working_directory, STANDARD_INPUT if path == "-" else path)
        for path in paths
    ]
    if paths[0].startswith(PIPE_PATH_PREFIXES):
        first = next((path for path in paths if path != STANDARD_INPUT), STANDARD_INPUT)
        is_piped = first.startswith(PIPE_PATH_PREFIXES)
        directory = directory or (working_directory if is_piped else os.path.dirname(first))
    profiles = selection.profiles or [
        name.strip() for name in environment.get("COMPOSE_PROFILES", "").split(",")
    ]
    entered = environment.get("PWD", "") if isinstance(files, DiskFiles) else ""
    base = directory or os.path.dirname(paths[0])
    return LoadRequest(
        files=tuple(paths),
        project_name=selection.project_name or environment.get("COMPOSE_PROJECT_NAME") or None,
        project_directory=directory or None,
        profiles=tuple(name for name in profiles if name),
        environment=string_map(environment),
        env_files=env_files,
        allow_ignored=selection.allow_ignored,
        applied_variables=applied_variables,
        warnings=tuple(warnings),
        directory_link=_find_directory_link(base, working_directory, entered)
        if is_relative
        else "",
    )


def _choose_env_files(
    selection: FileSelection, environment: Mapping[str, str], directory: str
) -> tuple[str, ...] | None:
    """Return the absolute paths of the env files; None: `.env`, if there is one."""
    listed = (entry.strip() for entry in environment.get("COMPOSE_ENV_FILES", "").split(","))
    paths = selection.env_files or [path for path in listed if path]
    if not (paths or is_enabled(environment, "COMPOSE_DISABLE_ENV_FILE")):
        return None
    return tuple(_make_absolute_path(directory, path) for path in paths)


def _find_directory_link(project_directory: str, working_directory: str, entered: str) -> str:
    """Return the symbolic link that is the project directory to the user's shell; else nothing.

    Args:
        entered: `$PWD`, which keeps the links that the working directory has resolved.
    """
    path = _make_absolute_path(entered, os.path.relpath(project_directory, working_directory))
    is_link = bool(entered) and os.path.islink(path)
    return path if is_link and os.path.realpath(path) == project_directory else ""


def _with_env_files(
    env_files: Sequence[str],
    environment: Mapping[str, str],
    files: FileSystem,
    resolver: SecretResolver | None,
) -> Mapping[str, str]:
    """Return the environment plus the env files' variables; the environment takes precedence."""
    added: dict[str, str] = {}
    for absolute_path in env_files:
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


def _check_searchable(directory: str, files: FileSystem) -> None:
    """Commands that need no file must work in another user's directory, as after `sudo -u`."""
    try:
        files.exists(f"{directory}/.")
    except DrayError as error:
        raise UsageError(
            f"cannot search {directory} for a Compose file",
            hint="check its permissions, or name a Compose file with -f",
            context={"missing": "file"},
        ) from error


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
