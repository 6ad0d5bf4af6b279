"""Finds a project's variables and name, which takes far fewer modules than loading its services."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import Final

from dray.compose.canonical.implied import normalise_project_name
from dray.compose.parse.interpolate import InterpolationError, substitute_variables
from dray.compose.parse.tree import LoadAborted, MarkedDict, SourceMark
from dray.compose.session import LoadSession, MalformedEnvFallback
from dray.compose.types import FileSystem, LoadRequest, SecretResolver

_FALLBACK_PROJECT_NAME: Final = "project"  # placeholder while the project's name is invalid


def read_name_and_variables(
    request: LoadRequest, files: FileSystem, resolver: SecretResolver | None = None
) -> tuple[str, Mapping[str, str]]:
    """Return a project's name and variables without loading it; both empty: they cannot be read."""
    session = LoadSession(request, files, resolver)
    directory = request.project_directory or posixpath.dirname(request.files[0])
    try:
        environment = load_environment(session, directory)
        name = resolve_project_name(session, directory, environment)
    except LoadAborted:
        return "", {}
    fallback = session.malformed_env_fallback
    is_in_doubt = session.problems or (fallback is not None and fallback.was_env_file_needed)
    return ("", {}) if is_in_doubt else (name, environment)


def load_environment(session: LoadSession, directory: str) -> dict[str, str] | MalformedEnvFallback:
    """Return the variables: those of the request, and those that env files add."""
    request = session.request
    given = dict(request.environment)
    default = posixpath.join(directory, ".env")
    if request.env_files is not None:
        return session.with_env_files(given, list(request.env_files), None, "env file")
    return session.with_default_env_file(given, default) if session.is_file(default) else given


def resolve_project_name(
    session: LoadSession, directory: str, environment: Mapping[str, str]
) -> str:
    """Return the project's name; a placeholder if it has recorded a problem with the name."""
    request, problems = session.request, session.problems
    given = request.project_name or environment.get("COMPOSE_PROJECT_NAME")
    if given:
        if normalise_project_name(given) != given:
            nearest = normalise_project_name(given)
            hint = f"use {nearest!r}" if nearest else ""
            message = (
                f"{given[:80]!r} is not a project name: use only a-z, 0-9, - and _, "
                "and start with a letter or digit"
            )
            problems.add(None, "name", message, hint)
            return nearest or _FALLBACK_PROJECT_NAME
        return given
    declared, mark = _find_declared_project_name(session)
    if declared and request.interpolate:
        try:
            declared = substitute_variables(declared, environment.get)
        except InterpolationError as error:
            problems.add(mark, ("name",), error.message, error.hint)
            return _FALLBACK_PROJECT_NAME
    session.is_named_by_directory = not declared
    entered = request.directory_link or directory
    name = normalise_project_name(declared or posixpath.basename(entered.rstrip("/")))
    if not name:
        problems.add(mark, "name", "the project has no name", "set one with --project-name")
        return _FALLBACK_PROJECT_NAME
    return name


def _find_declared_project_name(session: LoadSession) -> tuple[str, SourceMark | None]:
    project_name, mark = "", None
    for path in session.request.files:
        for document in session.peek_documents(path, None, ""):
            name = document.root.get("name") if isinstance(document.root, MarkedDict) else None
            if isinstance(name, str) and name:
                project_name, mark = name, document.root.get_mark("name")
    return project_name, mark
