"""Adds `live-restore` to the text of Docker's daemon.json, and detects later edits by others."""

from __future__ import annotations

import json
from typing import Any, Final

LIVE_RESTORE_KEY: Final = "live-restore"


def explain_live_restore_conflict(text: str) -> str:
    """Return why `live-restore` cannot be added to a daemon.json; empty: it can.

    Args:
        text: The file's content; empty: there is no file.
    """
    settings = _parse_daemon_json(text)
    if settings is None:
        return "is not a JSON object"
    if settings.get(LIVE_RESTORE_KEY, True) is not True:
        return f"switches {LIVE_RESTORE_KEY} off"
    return ""


def with_live_restore(text: str, is_on: bool = True) -> str:
    """Return a daemon.json with `live-restore`; the same text if it says so already."""
    settings = _parse_daemon_json(text)
    assert settings is not None, text
    wanted = {**settings, LIVE_RESTORE_KEY: is_on}
    return text if settings == wanted else json.dumps(wanted, indent=2) + "\n"


def has_only_live_restore_edit(before: str, now: str) -> bool:
    """Return whether a daemon.json is still what `with_live_restore` made of an earlier one."""
    return any(
        _parse_daemon_json(with_live_restore(before, is_on)) == _parse_daemon_json(now)
        for is_on in (True, False)
    )


def _parse_daemon_json(text: str) -> dict[str, Any] | None:
    if not text.strip():  # the engine treats an empty file as absent
        return {}
    try:
        settings = json.loads(text)
    except ValueError:
        return None
    return settings if isinstance(settings, dict) else None
