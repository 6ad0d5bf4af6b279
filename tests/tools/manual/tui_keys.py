"""The keys of `dray ui`, for docs/reference/tui.md."""

from __future__ import annotations

from dray.cli.tui.core.key_bindings import COMMAND_GROUPS, key_display_name
from tests.tools.manual.markdown import table

__all__ = ["keys"]


def keys() -> str:
    """Return a table a group of commands."""
    parts = []
    for title, commands in COMMAND_GROUPS.items():
        rows = [
            (
                " ".join(f"`{key_display_name(key)}`" for key in each.keys.split()),
                f"`{each.name}`",
                each.description,
            )
            for each in commands
        ]
        parts.append(f"**{title}**\n\n{table(('key', 'name', 'what it does'), rows)}")
    return "\n".join(parts)
