"""Defines the TUI's styled text spans and lines, and fits text to terminal widths."""

from __future__ import annotations

import enum
import re
import textwrap
from typing import Final, NamedTuple

from rich.cells import cell_len, chop_cells, set_cell_size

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
    KEY_HINT = enum.auto()
    """A key that can be pressed."""
    ACTIVE = enum.auto()
    """The active tab or mark."""
    GOOD = enum.auto()
    WARNING = enum.auto()
    """A warning: unhealthy, but expected to be temporary."""
    BAD = enum.auto()
    SEARCH_MATCH = enum.auto()
    """A search match."""
    CURSOR = enum.auto()
    SERIES_1 = enum.auto()
    """This and the following tones distinguish the sources of log lines."""
    SERIES_2 = enum.auto()
    SERIES_3 = enum.auto()
    SERIES_4 = enum.auto()


TONE_STYLES: Final = {
    Tone.PLAIN: "",
    Tone.DIM: "dim",
    Tone.STRONG: "bold",
    Tone.HEADING: "bold cyan",
    Tone.KEY_HINT: "bold cyan",
    Tone.ACTIVE: "bold underline",
    Tone.GOOD: "green",
    Tone.WARNING: "yellow",
    Tone.BAD: "bold red",
    Tone.SEARCH_MATCH: "reverse",
    Tone.CURSOR: "reverse",
    Tone.SERIES_1: "cyan",
    Tone.SERIES_2: "magenta",
    Tone.SERIES_3: "green",
    Tone.SERIES_4: "blue",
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
ANSI_COLOR_CODE_MIN: Final = 30  # codes from here on are colours


class Span(NamedTuple):
    """A text in one tone; a click on it runs `click_command`, written as after a colon."""

    text: str
    tone: Tone = Tone.PLAIN
    click_command: str = ""


class Line(NamedTuple):
    """A line of the screen.

    Attributes:
        spans: Its texts.
        list_row_index: Which row of the list a click selects; -1: none.
        highlighted_span_count: So many of the spans, from the left, are of the selected row.
    """

    spans: tuple[Span, ...] = ()
    list_row_index: int = -1
    highlighted_span_count: int = 0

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
        codes = [code for code in codes if is_color or code < ANSI_COLOR_CODE_MIN]
        codes += [_ANSI_CODE_BY_STYLE["reverse"]] * (at < line.highlighted_span_count)
        parts.append(f"\x1b[{';'.join(map(str, codes))}m{text}\x1b[m" if codes else text)
    return "".join(parts)


def strip_control_characters(text: str) -> str:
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
    text = strip_control_characters(text)
    if display_width(text) <= width:
        return text
    if width < 1:
        return ""
    head = text[: width - 1] if text.isascii() else set_cell_size(text, width - 1)
    return f"{head.rstrip()}…"


def pad_or_truncate(text: str, width: int, *, is_right: bool = False) -> str:
    """Pad or truncate a text to exactly `width` columns."""
    text = truncate(text, width)
    space = " " * (width - display_width(text))
    return space + text if is_right else text + space


def single_span_line(text: str, width: int, tone: Tone = Tone.PLAIN) -> Line:
    """Return a line of one tone."""
    return Line((Span(pad_or_truncate(text, width), tone),))


def wrap_words(text: str, width: int) -> list[str]:
    """Return prose in lines that are broken between words."""
    return textwrap.wrap(strip_control_characters(text), max(1, width)) or [""]


def wrap_at_width(text: str, width: int) -> list[str]:
    """Split a text into pieces of `width` columns, as a terminal would wrap it."""
    if width < 1 or display_width(text) <= width:
        return [text]
    if text.isascii():
        return [text[start : start + width] for start in range(0, len(text), width)]
    return chop_cells(text, width)
