"""Renders the JSON log lines of the daemons and of etcd as text, for quoting in messages."""

from __future__ import annotations

import json
from typing import Final

_OMITTED_FIELDS: Final = frozenset({"at", "ts", "caller", "stacktrace"})


def render_log(log: str) -> str:
    """Return a log with each JSON record as "level: message (fields)"; other lines stay."""
    return "\n".join(map(_render_line, log.split("\n")))


def _render_line(line: str) -> str:
    try:
        record = json.loads(line)
    except ValueError, RecursionError:
        return line
    if not isinstance(record, dict) or not (message := record.pop("event", record.pop("msg", ""))):
        return line
    text, traceback = f"{record.pop('level', 'info')}: {message}", record.pop("exception", "")
    if fields := [f"{key}: {value}" for key, value in record.items() if key not in _OMITTED_FIELDS]:
        text += f" ({', '.join(fields)})"
    return f"{text}\n{traceback}" if traceback else text
