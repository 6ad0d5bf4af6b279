"""Decodes a file's bytes as UTF-8 or UTF-16, reporting the position of invalid bytes."""

from __future__ import annotations

import codecs
import re
from typing import Final

__all__ = ["LINE_END_PATTERN", "DecodingError", "decode_text"]

LINE_END_PATTERN: Final = re.compile("\r\n|[\n\r\x85\u2028\u2029]")
"""The line endings that YAML parsers count."""

# YAML allows both; PowerShell 5 writes UTF-16 when redirecting with `>`.
_BYTE_ORDER_MARKS: Final = ((codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))


class DecodingError(Exception):
    """Bytes that cannot be decoded.

    Attributes:
        line: The line, counted from 1.
        column: The column in bytes, counted from 1.
    """

    def __init__(self, line: int, column: int, message: str) -> None:
        """Record the position and the message."""
        super().__init__(message)
        self.line = line
        self.column = column


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte-order mark.

    Raises:
        DecodingError: It is neither.
    """
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if content.startswith(mark)), "utf-8")
    try:
        return content.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        before = content[: error.start].decode(encoding, "replace")
        lines = LINE_END_PATTERN.split(before)
        column = len(lines[-1].encode("utf-8", "replace")) + 1
        name = "UTF-8" if encoding == "utf-8" else "UTF-16"
        message = f"is not {name}: byte 0x{content[error.start]:02x}"
        raise DecodingError(len(lines), column, message) from None
