"""Adds the CLI's output settings to the connection settings, which come from the same sources."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dray.contexts.settings import ConnectionSettings
from dray.errors import UsageError


class OutputFormat(enum.Enum):
    """The output format of results."""

    TABLE = "table"
    """For people; the layout may change."""
    JSON = "json"
    """For programs; names and types are kept."""
    YAML = "yaml"
    """For programs and people; names and types are kept."""


@dataclass(frozen=True, slots=True)
class CliSettings(ConnectionSettings):
    """The settings of one command.

    Attributes:
        output_format: Table, JSON or YAML; None for the command's default.
        is_color: Whether output to a terminal may use colours.
    """

    output_format: OutputFormat | None = None
    is_color: bool = True

    def __repr__(self) -> str:
        """Return the settings without the environment, which may hold secrets."""
        return f"CliSettings(hosts={self.hosts}, output_format={self.output_format})"

    @staticmethod
    def _parse_extra_fields(
        values: Mapping[str, tuple[Any, str]],
        flags: Mapping[str, object],
        environment: Mapping[str, str],
        /,
    ) -> dict[str, Any]:
        return {
            "output_format": _parse_output_format(values.get("format")),
            "is_color": not (environment.get("NO_COLOR") or flags.get("no_color")),
        }


def _parse_output_format(given: tuple[Any, str] | None) -> OutputFormat | None:
    if given is None:
        return None
    value, source = given
    try:
        return OutputFormat(value)
    except ValueError:
        names = ", ".join(member.value for member in OutputFormat)
        raise UsageError(
            f"{source}: {value!r} is not an output format", hint=f"one of {names}"
        ) from None
