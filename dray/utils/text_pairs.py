"""Shortens two values for display, so that the part in which they differ stays."""

from __future__ import annotations

from typing import Final

SHORT_CHARS_MAX: Final = 60  # a value of this length is shown whole
DIFFERENCE_CHARS_MAX: Final = 256  # a longer difference loses its middle
_CONTEXT_CHARS: Final = 20  # on each side of the difference


def shorten_pair(before: str, after: str, *, focus: int = 0) -> tuple[str, str]:
    """Return two values without most of their common start and end.

    Args:
        focus: The position to show if there is nothing to compare: they are equal, or one is empty.
    """
    if max(len(before), len(after)) <= SHORT_CHARS_MAX:
        return before, after
    is_compared = bool(before and after) and before != after
    common = _count_common(before, after) if is_compared else focus
    suffix = _count_common(before[common:][::-1], after[common:][::-1])
    start = common - _CONTEXT_CHARS if common > SHORT_CHARS_MAX // 2 else 0

    def shorten(text: str) -> str:
        end = len(text) - suffix + _CONTEXT_CHARS if is_compared else 0
        end = max(end, start + SHORT_CHARS_MAX - 1 - bool(start))
        tail = text[end:] if len(text) <= end + 1 else "…"
        shown = "…" * bool(start and text) + text[start:end] + tail
        half = DIFFERENCE_CHARS_MAX // 2
        return shown if len(shown) <= 2 * half else f"{shown[: half - 1]}…{shown[-half:]}"

    return shorten(before), shorten(after)


def _count_common(one: str, other: str) -> int:
    """Return the length of the start that two texts share."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(one), len(other)))
