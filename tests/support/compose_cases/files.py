"""Files that are only in memory, and short ways to load them."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

from dray.compose import LoadRequest, Problem, Rejected
from dray.compose.canonical.config import CanonicalProject, read_project
from dray.compose.parse.tree import strip_marks
from dray.compose.types import FileSystem
from dray.model import string_map

__all__ = [
    "FOLDER",
    "MemoryFiles",
    "canonical_of",
    "canonicalise",
    "config_of",
    "places_of",
    "problems_of",
    "service_of",
]

FOLDER = "/shop"


class MemoryFiles:
    """Files in a dictionary, by absolute path."""

    def __init__(self, files: Mapping[str, str | bytes]) -> None:
        """Take texts or bytes; names without a slash lie in `FOLDER`."""
        self._files = {
            path if path.startswith("/") else f"{FOLDER}/{path}": content
            for path, content in files.items()
        }

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file's content, at most `bytes_max` + 1 bytes of it, or None."""
        content = self._files.get(path)
        if content is None:
            return None
        raw = content if isinstance(content, bytes) else content.encode()
        return raw[: bytes_max + 1]

    def exists(self, path: str) -> bool:
        """Return whether there is such a file."""
        return path in self._files


def canonicalise(request: LoadRequest, files: FileSystem) -> CanonicalProject | Rejected:
    """Return the canonical form of a project, or its problems if it has any."""
    reading = read_project(request, files)
    if reading.problems or reading.canonical is None:
        return Rejected(reading.sorted_problems())
    return reading.canonical


def _load(
    files: str | bytes | Mapping[str, str | bytes],
    names: tuple[str, ...],
    environment: Mapping[str, str],
    options: Mapping[str, Any],
) -> CanonicalProject | Rejected:
    given = files if isinstance(files, Mapping) else {"compose.yaml": files}
    request = LoadRequest(
        tuple(f"{FOLDER}/{name}" for name in names),
        environment=string_map(environment),
        **options,
    )
    return canonicalise(request, MemoryFiles(given))


def canonical_of(
    files: str | bytes | Mapping[str, str | bytes],
    *names: str,
    environment: Mapping[str, str] | None = None,
    **options: Any,
) -> CanonicalProject:
    """Return what files come to; they must be right."""
    result = _load(files, names or ("compose.yaml",), environment or {}, options)
    assert isinstance(result, CanonicalProject), "\n".join(map(str, result.problems))
    return result


def config_of(
    files: str | bytes | Mapping[str, str | bytes],
    *names: str,
    environment: Mapping[str, str] | None = None,
    **options: Any,
) -> Any:
    """Return the config of files as plain values."""
    return strip_marks(canonical_of(files, *names, environment=environment, **options).config)


def service_of(
    files: str | bytes | Mapping[str, str | bytes],
    *names: str,
    environment: Mapping[str, str] | None = None,
    **options: Any,
) -> Any:
    """Return the service `web` of files as plain values."""
    return config_of(files, *names, environment=environment, **options)["services"]["web"]


def problems_of(
    files: str | bytes | Mapping[str, str | bytes],
    *names: str,
    environment: Mapping[str, str] | None = None,
    **options: Any,
) -> list[Problem]:
    """Return what is told about files that are wrong, with paths as they lie in `FOLDER`."""
    result = _load(files, names or ("compose.yaml",), environment or {}, options)
    assert isinstance(result, Rejected), "the files were taken"
    return [_relative(problem) for problem in result.problems]


def _relative(problem: Problem) -> Problem:
    at = problem.position
    if at is not None:
        at = dataclasses.replace(at, file=at.file.removeprefix(f"{FOLDER}/"))
    message = problem.message.replace(f"{FOLDER}/", "")
    return dataclasses.replace(problem, position=at, message=message)


def places_of(problems: Iterable[Problem]) -> list[str]:
    """Return where each problem is: "3:5 services.web.image", for other files with their name."""
    return [
        f"{each.position or ''} {each.path}".strip().removeprefix("compose.yaml:")
        for each in problems
    ]
