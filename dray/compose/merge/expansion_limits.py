"""Enforces size limits on content that a small Compose file multiplies, before expanding it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.compose.parse.dotenv import ENV_FILE_BYTES_MAX
from dray.compose.parse.tree import LoadAborted, MarkedDict, count_characters, count_values
from dray.compose.session import FILES_MAX, LoadSession

__all__ = ["check_env_files_size", "check_expanded_size"]

# Of the env and label files of all services, each as often as a service names it.
ENV_LINES_MAX: Final = 1_000_000
ENV_TOTAL_BYTES_MAX: Final = 268_435_456


def check_expanded_size(
    session: LoadSession, tree: MarkedDict, environment: Mapping[str, str]
) -> None:
    """Charge the size budget for inherited variables and for the services that `pre_start` adds.

    Raises:
        LoadAborted: They make the project too large.
    """
    for name, service in (tree.get("services") or {}).items():
        path, mark = ("services", name), service.mark
        for values in (service.get("environment"), (service.get("build") or {}).get("args")):
            named = (
                key
                for key in values or ()
                if not isinstance(values, MarkedDict) or values[key] is None
            )
            length = sum(len(environment.get(key, "")) for key in named if "=" not in key)
            session.charge_size_budget(0, mark, path, length)
        if steps := service.get("pre_start"):
            values, length = (
                count_values(service) - count_values(steps),
                count_characters(service) - count_characters(steps),
            )
            session.charge_size_budget(
                len(steps) * values, mark, (*path, "pre_start"), len(steps) * length
            )


def check_env_files_size(session: LoadSession, config: MarkedDict) -> None:
    """Count the env and label files of all services, without parsing them.

    Raises:
        LoadAborted: They make the project too large.
    """
    sizes: dict[str, tuple[int, int]] = {}
    lines = size_bytes = 0
    for name, service in config["services"].items():
        paths = [file["path"] for file in service.get("env_file") or ()]
        copies = 1 + len(service.get("pre_start") or ())
        for path in (*paths, *(service.get("label_file") or ())):
            if path not in sizes:
                if len(sizes) >= FILES_MAX:
                    return  # reading them is refused
                sizes[path] = session.count_lines_and_bytes(path, ENV_FILE_BYTES_MAX)
            lines += copies * sizes[path][0]
            size_bytes += copies * sizes[path][1]
        if lines > ENV_LINES_MAX or size_bytes > ENV_TOTAL_BYTES_MAX:
            message = (
                f"the env and label files of all services have more than {ENV_LINES_MAX:,} lines "
                f"or {ENV_TOTAL_BYTES_MAX:,} bytes"
            )
            hint = "split the project, or give each service only the variables that it needs"
            session.problems.add(service.mark, ("services", name), message, hint)
            raise LoadAborted
