"""Finds the log lines that match a user's regular expression, in linear time."""

from __future__ import annotations

from itertools import islice
from typing import Final

from dray.errors import InvalidRequest

PATTERN_CHARS_MAX: Final = 1_000
SEARCH_CHARS_MAX: Final = 500
MATCHES_MAX: Final = 100  # of one line
_MEMORY_BYTES_MAX: Final = 2 * 1024 * 1024  # of the compiled pattern and its state cache
_INSTRUCTIONS_MAX: Final = 5_000  # bounds the time per byte


class LinePattern:
    """A regular expression in RE2's syntax, which is matched against each line."""

    def __init__(self, pattern: str) -> None:
        """Compile the pattern.

        Raises:
            InvalidRequest: It is malformed or too large.
        """
        import re2

        if len(pattern) > PATTERN_CHARS_MAX:
            raise _invalid(f"it has more than {PATTERN_CHARS_MAX} characters")
        options = re2.Options()
        options.log_errors, options.max_mem = False, _MEMORY_BYTES_MAX
        options.never_nl = options.never_capture = True
        try:
            re2.compile(pattern.encode(), options)  # so that an error quotes the user's text
            self._regexp = re2.compile(f"(?m){pattern}".encode(), options)
        except re2.error as error:
            raise _invalid(error.args[0].decode(errors="replace")) from None
        finally:
            re2.purge()  # its cache would keep 128 patterns in the daemon
        if self._regexp.programsize > _INSTRUCTIONS_MAX:
            raise _invalid("it is too complex")

    def find_lines(self, text: bytes) -> list[int]:
        """Return the indexes of the matching lines; each line of `text` ends with a newline.

        It searches the text as a whole, which is far faster than a call for each line.
        """
        indexes, index, start = [], 0, 0
        while (match := self._regexp.search(text, start)) and (offset := match.start()) < len(text):
            index += text.count(b"\n", start, offset)
            indexes.append(index)
            index, start = index + 1, text.index(b"\n", offset) + 1
        return indexes

    def find_matches(self, line: bytes) -> list[tuple[int, int]]:
        """Return the start and the end of the first matches in a line, except empty ones."""
        spans = (match.span() for match in islice(self._regexp.finditer(line), MATCHES_MAX))
        return [(start, end) for start, end in spans if start < end]


def build_text_pattern(text: str) -> str:
    """Return the pattern that finds a plain text in any letter case.

    Raises:
        InvalidRequest: The text is too long.
    """
    pattern = "(?i)\\Q" + text.replace("\\E", "\\E\\\\\\QE")  # only \E ends a quotation
    if len(text) > SEARCH_CHARS_MAX or len(pattern) > PATTERN_CHARS_MAX:
        raise InvalidRequest(
            f"a search takes at most {SEARCH_CHARS_MAX} characters",
            context={"field": "query.search"},
        )
    return pattern


def _invalid(reason: str) -> InvalidRequest:
    return InvalidRequest(
        f"cannot search for this pattern: {reason}",
        hint="it is a regular expression in RE2's syntax; a search for plain text needs no escapes",
        context={"field": "query.grep"},
    )
