"""Defines the TUI's styled text spans and lines, and fits text to terminal widths."""

from __future__ import annotations

import enum
import re
import textwrap
from typing import Final, NamedTuple

from rich.cells import cell_len, chop_cells, set_cell_size

__all__ = [
    "TONE_STYLES",
    "Line",
    "Span",
    "Tone",
    "display_width",
    "fit",
    "sanitize",
    "single_span_line",
    "to_ansi",
    "truncate",
    "wrap_columns",
    "wrap_words",
]

_ESCAPE_SEQUENCE_PATTERN: Final = re.compile(
    r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[ -/]*[0-~])?"
)


class Tone(enum.Enum):
    """A semantic text style. Colours are the terminal's own, so they suit any background."""

    PLAIN = enum.auto()
    DIM = enum.auto()
    """Less important."""
    STRONG = enum.auto()
    HEADING = enum.auto()
    KEY = enum.auto()
    """A key that can be pressed."""
    CHOSEN = enum.auto()
    """The active tab or mark."""
    GOOD = enum.auto()
    PASSING = enum.auto()
    """A warning: unhealthy, but expected to be temporary."""
    BAD = enum.auto()
    FOUND = enum.auto()
    """A search match."""
    CURSOR = enum.auto()
    FIRST = enum.auto()
    """This and the following tones distinguish the sources of log lines."""
    SECOND = enum.auto()
    THIRD = enum.auto()
    FOURTH = enum.auto()


TONE_STYLES: Final = {
    Tone.PLAIN: "",
    Tone.DIM: "dim",
    Tone.STRONG: "bold",
    Tone.HEADING: "bold cyan",
    Tone.KEY: "bold cyan",
    Tone.CHOSEN: "bold underline",
    Tone.GOOD: "green",
    Tone.PASSING: "yellow",
    Tone.BAD: "bold red",
    Tone.FOUND: "reverse",
    Tone.CURSOR: "reverse",
    Tone.FIRST: "cyan",
    Tone.SECOND: "magenta",
    Tone.THIRD: "green",
    Tone.FOURTH: "blue",
}
"""The Rich style for each tone."""
_ANSI_CODE_BY_STYLE: Final = {
    "bold": 1,
    "dim": 2,
    "underline": 4,
    "reverse": 7,
    "red": 31,
    "green": 32,
    "yellow": 33,
    "blue": 34,
    "magenta": 35,
    "cyan": 36,
}
COLOR_MIN: Final = 30  # codes from here on are colours


class Span(NamedTuple):
    """A text in one tone; a click on it runs `command`, written as after a colon."""

    text: str
    tone: Tone = Tone.PLAIN
    command: str = ""


class Line(NamedTuple):
    """A line of the screen.

    Attributes:
        spans: Its texts.
        row: Which row of the list a click selects; -1: none.
        selected: So many of the spans, from the left, are of the selected row.
    """

    spans: tuple[Span, ...] = ()
    row: int = -1
    selected: int = 0

    @property
    def text(self) -> str:
        """The line without tones."""
        return "".join(span.text for span in self.spans)

    def fit_to_width(self, width: int) -> Line:
        """Pad or truncate the line to exactly `width` columns."""
        space = width - sum(display_width(span.text) for span in self.spans)
        if space >= 0:
            return self._replace(spans=(*self.spans, Span(" " * space)))
        spans = []
        for span in self.spans:
            spans.append(span._replace(text=truncate(span.text, width)))
            width -= display_width(spans[-1].text)
        return self._replace(spans=tuple(spans))


def to_ansi(line: Line, *, is_color: bool) -> str:
    """Return a line with ANSI escape codes."""
    parts = []
    for at, (text, tone, _) in enumerate(line.spans):
        codes = [_ANSI_CODE_BY_STYLE[word] for word in TONE_STYLES[tone].split()]
        codes = [code for code in codes if is_color or code < COLOR_MIN]
        codes += [_ANSI_CODE_BY_STYLE["reverse"]] * (at < line.selected)
        parts.append(f"\x1b[{';'.join(map(str, codes))}m{text}\x1b[m" if codes else text)
    return "".join(parts)


def sanitize(text: str) -> str:
    """Return a text on one line, without escape sequences or control characters."""
    if text.isprintable():
        return text
    shown = _ESCAPE_SEQUENCE_PATTERN.sub("", text).expandtabs(8)
    return "".join(
        character if character.isprintable() else " " if character.isspace() else ""
        for character in shown
    ).rstrip()


def display_width(text: str) -> int:
    """Return how many columns a text takes."""
    return len(text) if text.isascii() else cell_len(text)


def truncate(text: str, width: int) -> str:
    """Truncate a text to at most `width` columns, marking the cut with "…"."""
    text = sanitize(text)
    if display_width(text) <= width:
        return text
    if width < 1:
        return ""
    head = text[: width - 1] if text.isascii() else set_cell_size(text, width - 1)
    return f"{head.rstrip()}…"


def fit(text: str, width: int, *, is_right: bool = False) -> str:
    """Pad or truncate a text to exactly `width` columns."""
    text = truncate(text, width)
    space = " " * (width - display_width(text))
    return space + text if is_right else text + space


def single_span_line(text: str, width: int, tone: Tone = Tone.PLAIN) -> Line:
    """Return a line of one tone."""
    return Line((Span(fit(text, width), tone),))


def wrap_words(text: str, width: int) -> list[str]:
    """Return prose in lines that are broken between words."""
    return textwrap.wrap(sanitize(text), max(1, width)) or [""]


def wrap_columns(text: str, width: int) -> list[str]:
    """Split a text into pieces of `width` columns, as a terminal would wrap it."""
    if width < 1 or display_width(text) <= width:
        return [text]
    if text.isascii():
        return [text[start : start + width] for start in range(0, len(text), width)]
    return chop_cells(text, width)
