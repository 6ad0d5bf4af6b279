"""Decodes the files that users write. YAML is the exception: PyYAML takes the bytes."""

from __future__ import annotations


class NotUtf8(ValueError):
    """A file is not UTF-8 text. The message quotes nothing, because the file may hold secrets.

    Attributes:
        line: The first line that is not, counted from 1.
        cause: What is wrong with that line, and how to fix it.
    """

    def __init__(self, before: bytes, cause: str) -> None:
        """Record the line that follows the valid bytes `before`."""
        self.line = before.count(b"\n") + 1
        self.cause = f"{cause}; save the file as UTF-8"
        super().__init__(f"line {self.line} {self.cause}")


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, with or without a byte-order mark.

    Raises:
        NotUtf8: It has another encoding, or is not text.
    """
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(error.object[: error.start], "is not UTF-8") from None
    if "\0" in text:  # valid UTF-8, so UTF-16 without a mark would pass with wrong values
        raise NotUtf8(content.partition(b"\0")[0], "contains a NUL byte and may be UTF-16")
    return text
