"""Attaches a container's output to a message, so that an alert can leave it out again.

Messages are stored, and embedded in others, as plain text. So the words before a quote mark it.
They are those of earlier releases too, whose nodes and stored problems need the same treatment.
"""

from __future__ import annotations

import re
from typing import Final

_EXPLICIT_INTRODUCTION: Final = "; its log ends with"
_MEMORY_CAUSE: Final = (  # an event has it after the exit code
    r": it was killed: out of memory, "
    r"(?:over its limit \(raise that, or reduce its memory use\)|the node was full)(?=: |$)"
)
# Matches up to where the message without its quote ends.
_INTRODUCTION_PATTERN: Final = re.compile(
    r"(?:exit code \d++(?: \(signal \d++\))?+(?:: it was killed, or ran out of memory)?+"
    rf"(?:{_MEMORY_CAUSE})?+"
    r"|reduce its memory use\)|the node was full|health check failed(?!: exit code \d))(?=: )"
    rf"|(?={_EXPLICIT_INTRODUCTION})"
)


def add_quote(message: str, output: str) -> str:
    """Return a message followed by a container's output, if there is any."""
    if not output:
        return message
    if _INTRODUCTION_PATTERN.search(f"{message}: ") is None:
        message += _EXPLICIT_INTRODUCTION
    return f"{message}: {output}"


def omit_quote(text: str) -> str:
    """Return a text up to the first output that `add_quote` has attached."""
    found = _INTRODUCTION_PATTERN.search(text)
    return text if found is None else text[: found.end()]
