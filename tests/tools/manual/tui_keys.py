"""The keys of `dray ui`, for docs/guides/dashboard.md."""

from __future__ import annotations

from typing import Final

from dray.cli.tui.core.key_bindings import COMMAND_GROUPS, key_display_name
from tests.tools.manual.markdown import table

__all__ = ["keys"]

# The names of these commands say what they do.
_GROUPS_WITHOUT_TABLE: Final = ("Pages", "Move")


def keys() -> str:
    """Return a table or a list for each group of commands."""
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
        if title in _GROUPS_WITHOUT_TABLE:
            body = ", ".join(f"{name} ({keys})" for keys, name, _ in rows) + ".\n"
        else:
            body = table(("key", "name", "what it does"), rows)
        parts.append(f"**{title}**\n\n{body}")
    return "\n".join(parts)
