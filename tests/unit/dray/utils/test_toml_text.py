"""TOML files are read as editors save them, or refused with the cause."""

from __future__ import annotations

import pytest

from dray.utils.toml_text import parse_toml


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_byte_order_marks_and_crlf_are_accepted(encoding: str, line_end: str) -> None:
    """Notepad and PowerShell write a byte-order mark."""
    assert parse_toml(f'# c{line_end}a = "é"{line_end}'.encode(encoding)) == {"a": "é"}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b'\na = "\xe9"', "line 2 is not UTF-8"),
        ("a = 1".encode("utf-16-le"), "UTF-16"),
        ("a =\xa01".encode(), "non-breaking space"),
        ("a = \u201cb\u201d".encode(), "typographic quotes"),
        (b"a = " + b"[" * 5000, "nested"),
    ],
    ids=["latin-1", "no mark", "space", "quotes", "depth"],
)
def test_an_unreadable_toml_file_is_refused_with_the_cause(content: bytes, cause: str) -> None:
    """The parser's own words would point at a line that looks right."""
    with pytest.raises(ValueError, match=cause):
        parse_toml(content)
