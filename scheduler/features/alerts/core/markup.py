"""Keeps chat services from reading markup in users' text."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["defuse_markup"]

# After the start of a mention, a tag, a Slack command or a link's target, and inside "://".
_BREAKS: Final = re.compile(r"(?<=[@<\]])(?=\S)|(?<=:)(?=//)")
# Apprise takes any "!word>" and "@word>" for a Slack mention, whatever precedes the word.
_MENTION_END: Final = ">"


def defuse_markup(text: str) -> str:
    """Return a text that looks the same, but pings nobody and hides no link."""
    return _BREAKS.sub("\u200b", text).replace(_MENTION_END, "\uff1e")
