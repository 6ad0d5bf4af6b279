"""Parses TOML files, tolerating byte-order marks, UTF-16 and CRLF line endings."""

from __future__ import annotations

import codecs
import tomllib
from typing import Any


def decode_toml(content: bytes) -> str:
    """Return the text of a file in UTF-8, or in UTF-16 with a byte-order mark, with LF line ends.

    Raises:
        ValueError: It is neither; the message names the line.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it has zero bytes, as UTF-16 does; save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(content: bytes) -> dict[str, Any]:
    """Return the values of a TOML file.

    Raises:
        ValueError: It is malformed; the message says where, and quotes no value.
    """
    text = decode_toml(content)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        if text.lstrip().startswith("```"):
            raise ValueError("it begins with a Markdown fence; remove the lines with ```") from None
        if "\xa0" in text:
            raise ValueError(f"{error}; the file has a non-breaking space") from None
        if "\u201c" in text or "\u2018" in text:
            raise ValueError(f"{error}; the file has typographic quotes") from None
        raise
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
