"""Files are UTF-8, or are refused with the line and the cause."""

from __future__ import annotations

import pytest

from dray.utils.utf8 import NotUtf8, decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf8_is_read_with_or_without_a_byte_order_mark(encoding):
    """Notepad writes one."""
    assert decode_text("a = é\r\n".encode(encoding)) == "a = é\r\n"


@pytest.mark.parametrize(
    ("content", "line", "cause"),
    [
        ("a\nhunter2é".encode("latin-1"), 2, "is not UTF-8"),
        (b"\xef\xbb\xbfa\n\xe9hunter2", 2, "is not UTF-8"),
        ("hunter2".encode("utf-16"), 1, "is not UTF-8"),
        ("hunter2".encode("utf-16-le"), 1, "contains a NUL byte and may be UTF-16"),
        ("hunter2".encode("utf-16-be"), 1, "contains a NUL byte and may be UTF-16"),
    ],
    ids=["latin-1", "latin-1 after a mark", "utf-16", "utf-16-le", "utf-16-be"],
)
def test_another_encoding_is_refused_without_quoting_the_file(content, line, cause):
    """UTF-16 without a mark is valid UTF-8, with other values."""
    with pytest.raises(NotUtf8) as caught:
        decode_text(content)
    assert str(caught.value) == f"line {line} {cause}; save the file as UTF-8"
