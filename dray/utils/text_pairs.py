"""Shortens two values for display, so that the part in which they differ stays."""

from __future__ import annotations

from typing import Final

SHORT_CHARS_MAX: Final = 60  # a value of this length is shown whole
_CONTEXT_CHARS: Final = 20  # on each side of the difference


def shorten_pair(before: str, after: str) -> tuple[str, str]:
    """Return two values without most of their common start and end.

    A value that was added or removed is all difference, and stays whole.
    """
    if max(len(before), len(after)) <= SHORT_CHARS_MAX or not (before and after):
        return before, after
    common = 0 if before == after else _count_common(before, after)
    suffix = _count_common(before[common:][::-1], after[common:][::-1])
    start = common - _CONTEXT_CHARS if common > SHORT_CHARS_MAX // 2 else 0

    def shorten(text: str) -> str:
        end = max(len(text) - suffix + _CONTEXT_CHARS, start + SHORT_CHARS_MAX - 1 - bool(start))
        tail = text[end:] if len(text) <= end + 1 else "…"
        return "…" * bool(start) + text[start:end] + tail

    return shorten(before), shorten(after)


def omit_middle(text: str, chars_max: int) -> str:
    """Return a text with at most so many of its characters, and the number of the others."""
    if len(text) <= chars_max:
        return text
    half = chars_max // 2
    return f"{text[:half]}…({len(text) - 2 * half} more characters)…{text[len(text) - half :]}"


def _count_common(one: str, other: str) -> int:
    """Return the length of the start that two texts share."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(one), len(other)))
