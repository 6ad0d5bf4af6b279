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
        output_format: Table, JSON or YAML. If it is not set, each command uses its own default.
        is_color: Whether output to a terminal may use colours.
        ansi: The value of `--ansi` or `COMPOSE_ANSI`.
        progress: The value of `--progress` or `COMPOSE_PROGRESS`.
    """

    output_format: OutputFormat | None = None
    is_color: bool = True
    ansi: str = "auto"
    progress: str = "auto"

    def __repr__(self) -> str:
        """Return the settings without the environment, which may hold secrets."""
        return f"CliSettings(hosts={self.hosts}, output_format={self.output_format})"

    def list_display_warnings(self, *, is_terminal: bool, is_compose: bool = False) -> list[str]:
        """Return a warning for each display setting that cannot be applied."""
        warnings = []
        if self.ansi not in ("auto", "never", "always"):
            warnings.append("COMPOSE_ANSI has no effect unless it is never or always")
        if self.progress not in ("auto", "tty", "plain", "quiet", *["json"] * is_compose):
            warnings.append("COMPOSE_PROGRESS has no effect unless it is tty, plain or quiet")
        if self.progress == "tty" and not is_terminal:
            warnings.append("progress is plain, not tty: standard error is not a terminal")
        return warnings

    @staticmethod
    def _parse_extra_fields(
        values: Mapping[str, tuple[Any, str]],
        flags: Mapping[str, object],
        environment: Mapping[str, str],
        /,
    ) -> dict[str, Any]:
        ansi = flags.get("ansi") or environment.get("COMPOSE_ANSI") or "auto"
        progress = flags.get("progress") or environment.get("COMPOSE_PROGRESS") or "auto"
        return {
            "ansi": ansi,
            "progress": "plain" if (ansi, progress) == ("never", "auto") else progress,
            "output_format": _parse_output_format(values.get("format")),
            "is_color": not (
                environment.get("NO_COLOR") or flags.get("no_color") or ansi == "never"
            ),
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
