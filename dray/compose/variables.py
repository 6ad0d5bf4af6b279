"""Lists the `COMPOSE_*` variables, and warns about those that have no effect."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final
lazy import difflib

from dray.cluster.notices import NoticeKind
from dray.compose.types import PROBLEMS_MAX, Problem

PREFIX: Final = "COMPOSE_"
PROCESS_VARIABLES: Final = frozenset(
    {"COMPOSE_ANSI", "COMPOSE_DISABLE_ENV_FILE", "COMPOSE_ENV_FILES", "COMPOSE_PROGRESS"}
)
"""These are applied before any env file is read."""

_APPLIED: Final = frozenset(
    {
        "COMPOSE_FILE",
        "COMPOSE_IGNORE_ORPHANS",
        "COMPOSE_PATH_SEPARATOR",
        "COMPOSE_PROFILES",
        "COMPOSE_PROJECT_NAME",
        "COMPOSE_REMOVE_ORPHANS",
    }
)
_HINTS_BY_IGNORED_VARIABLE: Final = {
    "COMPOSE_BAKE": "dray builds each image separately",
    "COMPOSE_COMPATIBILITY": "`deploy:` always applies, and names keep their hyphens",
    "COMPOSE_CONVERT_WINDOWS_PATHS": "write Linux paths",
    "COMPOSE_DOCKER_CLI_BUILD": "only Compose 1 read it",
    "COMPOSE_EXPERIMENTAL": "dray has no experimental features",
    "COMPOSE_EXPERIMENTAL_GIT_REMOTE": "`dray sync` deploys from git",
    "COMPOSE_EXPERIMENTAL_OCI_REMOTE": "dray reads only local files",
    "COMPOSE_EXPERIMENTAL_WATCH_TAR": "`dray watch` always sends archives",
    "COMPOSE_HTTP_TIMEOUT": "only Compose 1 read it",
    "COMPOSE_MENU": "see `dray ui`",
    "COMPOSE_PARALLEL_LIMIT": "`deploy.update_config.parallelism` limits a service's updates",
    "COMPOSE_STATUS_STDOUT": "progress goes to standard error; redirect it with 2>&1",
}
_OFF_VALUES: Final = frozenset({"", "0", "-1", "f", "false", "n", "no"})
_NAME_LENGTH_MAX: Final = 80
_TYPO_SIMILARITY_MIN: Final = 0.8


def is_enabled(variables: Mapping[str, str], name: str) -> bool:
    """Return whether a variable is true, by Compose's rules."""
    return variables.get(name, "").strip().lower() in ("1", "t", "true", "y")


def select_compose_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the `COMPOSE_*` variables."""
    return {name: value for name, value in environment.items() if name.startswith(PREFIX)}


def find_ignored_variables(environment: Mapping[str, str], used: Collection[str]) -> list[Problem]:
    """Return a warning for each `COMPOSE_*` variable that asks for something in vain.

    Args:
        used: The variables that the files refer to, or that the caller has applied.
    """
    names = select_compose_variables(environment).keys() - _APPLIED - set(used)
    warnings = []
    for name in sorted(names)[:PROBLEMS_MAX]:
        if name in PROCESS_VARIABLES:
            warnings.append(Problem(None, name, "has no effect in an env file", "export it"))
        elif name not in _HINTS_BY_IGNORED_VARIABLE:
            shown = name[:_NAME_LENGTH_MAX]
            message = "is not a variable that dray knows, and has no effect"
            hint = _suggest_variable(shown)
            warnings.append(Problem(None, shown, message, hint, NoticeKind.UNKNOWN_VARIABLE))
        elif environment[name].lower() not in _OFF_VALUES:
            warnings.append(Problem(None, name, "has no effect", _HINTS_BY_IGNORED_VARIABLE[name]))
    return warnings


def _suggest_variable(name: str) -> str:
    known = [other.removeprefix(PREFIX) for other in _APPLIED | PROCESS_VARIABLES]
    close = difflib.get_close_matches(name.removeprefix(PREFIX), known, 1, _TYPO_SIMILARITY_MIN)
    return f"did you mean {PREFIX}{close[0]}?" if close else ""
