"""YAML is read as Compose reads it, with source positions and within limits."""

from __future__ import annotations

import math
import time
import tracemalloc
from typing import Any

import pytest
import yaml

from dray.compose.parse.scalars import format_float, parse_plain_scalar
from dray.compose.parse.tree import LoadAborted, ProblemCollector, mark_at, strip_marks
from dray.compose.parse.yaml_text import SizeBudget, read_documents
from tests.support.compose_cases.files import config_of, problems_of

_SECONDS_MAX = 15.0  # of CPU; usually 4
_MEMORY_BYTES_MAX = 50 * 1024 * 1024
_WEB = "services:\n  web:\n    image: x\n"


def _read(text: str) -> Any:
    problems = ProblemCollector()
    (document,) = read_documents("f", text.encode(), problems, SizeBudget())
    return document.root


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("true", True),
        ("False", False),
        ("yes", "yes"),
        ("on", "on"),
        ("n", "n"),
        ("", None),
        ("~", None),
        ("null", None),
        ("nil", "nil"),
        ("12", 12),
        ("-7", -7),
        ("+7", 7),
        ("0440", 288),
        ("0o17", 15),
        ("0x1F", 31),
        ("0b101", 5),
        ("08", 8.0),
        ("1_000", 1000),
        ("1.5", 1.5),
        (".5", 0.5),
        ("1e3", 1000.0),
        (".inf", math.inf),
        ("1.2.3", "1.2.3"),
        ("2001-01-01", "2001-01-01"),
        ("2001-12-14t21:59:43.10-05:00", "2001-12-14t21:59:43.10-05:00"),
        ("12:30:45", "12:30:45"),
        ("22:22", "22:22"),
        ("1g", "1g"),
        ("0x", "0x"),
        ("=", "="),
        ("18446744073709551616", 18446744073709551616.0),
        ("9" * 100, "9" * 100),
    ],
)
def test_scalars_get_the_same_types_as_in_compose(text: str, expected: object) -> None:
    """Words, octals, dates and base-60 numbers mean what they mean to Compose."""
    value = parse_plain_scalar(text)
    assert (value, type(value)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (1.0, "1"),
        (1.5, "1.5"),
        (-0.25, "-0.25"),
        (123456.0, "123456"),
        (1e6, "1e+06"),
        (1e20, "1e+20"),
        (1234567.5, "1.2345675e+06"),
        (1.5e-7, "1.5e-07"),
        (0.0001, "0.0001"),
        (123456.789, "123456.789"),
        (math.inf, "+Inf"),
        (-math.inf, "-Inf"),
        (math.nan, "NaN"),
    ],
)
def test_floats_are_formatted_as_in_compose(number: float, text: str) -> None:
    """Numbers become text as the official tool writes them."""
    assert format_float(number) == text


def test_tags_and_quotes_determine_a_scalars_type() -> None:
    """Quoted scalars are text; tags decide; unknown ones do not."""
    tree = _read("a: '1'\nb: \"true\"\nc: !!str 1\nd: !!float 1\ne: !mine 1\nf: |\n  x\n")
    assert strip_marks(tree) == {"a": "1", "b": "true", "c": "1", "d": 1.0, "e": "1", "f": "x\n"}
    assert strip_marks(_read("a: !!binary aGVs\n")) == {"a": "hel"}
    for bad in ("a: !!int x", "a: !!binary ?", "!!int 1: a"):
        with pytest.raises(LoadAborted):
            _read(bad)


def test_every_value_has_its_source_position() -> None:
    """Every value knows where it stands."""
    tree = _read("a:\n  - b: 1\n    c: [x, y]\nd: {e: f}\n")
    assert mark_at(tree, ("a",)) == ("f", 1, 1)
    assert mark_at(tree, ("a", 0)) == ("f", 2, 5)
    assert mark_at(tree, ("a", 0, "b")) == ("f", 2, 8)
    assert mark_at(tree, ("a", 0, "c", 1)) == ("f", 3, 12)
    assert mark_at(tree, ("d", "e")) == ("f", 4, 8)
    assert mark_at(tree, ("d", "missing", 3)) == ("f", 4, 1)


def test_reset_and_override_tags_record_their_paths() -> None:
    """`!reset` leaves nothing behind but its path, `!override` its value too."""
    problems = ProblemCollector()
    text = b"a: {b: !reset , c: !override [x], d: [!reset 1, 2]}\n"
    (document,) = read_documents("f", text, problems, SizeBudget())
    assert strip_marks(document.root) == {"a": {"c": ["x"], "d": [2]}}
    assert document.reset_paths == [("a", "b"), ("a", "c"), ("a", "d", 0)]


def test_yaml_aliases_are_independent_copies() -> None:
    """Two places of one anchor do not share a list."""
    tree = _read("a: &x [1]\nb: *x\nc: &y s\nd: *y\n*y : t\n")
    tree["a"].append(2)
    assert strip_marks(tree) == {"a": [1, 2], "b": [1], "c": "s", "d": "s", "s": "t"}


def test_a_byte_order_mark_and_crlf_are_accepted() -> None:
    """A byte order mark and Windows line ends do no harm."""
    assert strip_marks(_read("\ufeffa: b\r\nc: d\r\n")) == {"a": "b", "c": "d"}


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r", "\x85", "\u2028", "\u2029"])
def test_error_positions_are_right_for_any_line_ending(end: str) -> None:
    """Lines are counted as the parser counts them, also where the text is none."""
    for last, place in (("\tb: 1", "3:1"), ("b: \x01", "3:4")):
        (problem,) = problems_of(end.join(("services:", "  web: {}", last, "")))
        assert str(problem.position) == f"compose.yaml:{place}"
    (problem,) = problems_of(end.join(("a: 1", "b: ")).encode() + b"\xff")
    assert str(problem.position) == "compose.yaml:2:4"


def _many(count: int, line: str) -> str:
    return "services:\n" + "".join(line.format(i=i, j=i + 1) for i in range(count))


_HOSTILE: list[tuple[str, str | bytes]] = [
    ("20 MB", b"a: b\n" * 4_000_000),
    ("a million items", b"x-a: [" + b"a," * 500_000 + b"]"),
    ("many mappings", b"x-a:\n" + b"  - a: b\n" * 100_000),
    (
        "alias bomb",
        "a: &a [1,1,1,1,1,1,1,1,1]\n"
        + "".join(
            f"{new}: &{new} [{','.join([f'*{old}'] * 9)}]\n"
            for old, new in zip("abcdefgh", "bcdefghi", strict=True)
        ),
    ),
    ("long texts of aliases", "x-t: &t " + "y" * 500_000 + "\nx-l: [" + "*t," * 20_000 + "]\n"),
    ("a long key", "? " + "k" * 2000 + "\n: a\n"),
    ("an escaped zero byte", _WEB + '    user: "a\\0"\n'),
    ("alias of itself", "x-a: &a\n  b: *a\n"),
    ("deep lists", b"[" * 1_000_000),
    ("deep mappings", b"{a: " * 250_000),
    ("deep blocks", b"- " * 500_000),
    ("documents", "a: b\n---\n" * 60_000),
    ("not UTF-8", _WEB.encode() + b"    user: \xff\n"),
    ("a zero byte", _WEB + '    user: "\x00"\n'),
    ("a control character", _WEB + "    user: \x01\n"),
    ("nested variables", _WEB + f"    user: '{'${A:-' * 9000}'\n"),
    ("extends in a row", _many(2000, "  s{i}: {{extends: s{j}}}\n")),
    (
        "extends that grow",
        _many(2000, "  s{j}: {{extends: s{i}}}\n").replace(
            "services:\n",
            "services:\n  s0: {image: x, environment: ["
            + ",".join(f"V{i}=1" for i in range(4000))
            + "]}\n",
        ),
    ),
    ("ports", _WEB + "    ports: [1-65535]\n"),
    ("mistakes", _many(8000, "  s{i}: {{imag: x}}\n")),
    ("lost references", _many(3000, "  s{i}: {{image: x, links: [q{i}]}}\n")),
    ("a long path", _WEB + f"    env_file: {'a/' * 4000}\n"),
]


@pytest.mark.slow
@pytest.mark.unmeasured
@pytest.mark.parametrize(
    "content", [each[1] for each in _HOSTILE], ids=[each[0] for each in _HOSTILE]
)
def test_malicious_yaml_is_refused_quickly_with_a_short_message(
    content: str | bytes, check_text
) -> None:
    """What is made to hurt ends in a clear message, soon."""
    started = time.process_time()
    problem = str(problems_of(content)[0])
    assert time.process_time() - started < _SECONDS_MAX
    assert len(problem) < 400
    check_text(problem)


def test_a_file_over_1_mib_with_1000_services_and_env_files_loads() -> None:
    """Programs write them; each with an env file of its own, they are as many files again."""
    count = 1_000
    line = "  s{i}: {{image: x, env_file: e{i}, labels: {{text: " + "t" * 1_000 + "}}}}\n"
    files = {"compose.yaml": _many(count, line), **{f"e{i}": "A=1" for i in range(count)}}
    assert len(files["compose.yaml"]) > 1_048_576
    assert len(config_of(files)["services"]) == count


@pytest.mark.slow
@pytest.mark.unmeasured
def test_a_10000_entry_file_loads_within_the_memory_limit() -> None:
    """A tenth of the largest project takes a tenth of what is promised."""
    tracemalloc.start()
    try:
        config_of(b"x-a:\n" + b"  - a: b\n" * 10_000)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < _MEMORY_BYTES_MAX


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_a_byte_order_mark_selects_the_encoding(encoding: str) -> None:
    """YAML has UTF-16, and PowerShell writes it; a byte-order mark says so."""
    mark = "\ufeff" if encoding == "utf-16-be" else ""
    content = f"{mark}services:\r\n  web:\r\n    image: é\r\n".encode(encoding)
    (document,) = read_documents("f", content, ProblemCollector(), SizeBudget())
    assert strip_marks(document.root) == {"services": {"web": {"image": "é"}}}
    assert mark_at(document.root, ("services", "web", "image")) == ("f", 3, 12)


@pytest.mark.parametrize(
    ("content", "position", "hint"),
    [
        ("a: 1\r\nb: é".encode("utf-16") + b"\0", "f:2:5", "as UTF-8"),
        ("a: 上\r\nb: \x01".encode("utf-16"), "f:2:4", "control characters"),
        ("a: é\r\nb: @c".encode("utf-16"), "f:2:4", "put it in quotes"),
        ("é: \x01".encode("utf-8-sig"), "f:1:4", "control characters"),
        ("a: 1".encode("utf-16-le"), "f:1:2", "as UTF-8"),
        ("a: 1".encode("utf-16-be"), "f:1:1", "as UTF-8"),
        ("a: 1\n# café au lait\n".encode("latin-1"), "f:2:6", "as UTF-8"),
    ],
    ids=["cut", "control", "syntax", "mark", "no mark, LE", "no mark, BE", "latin-1"],
)
@pytest.mark.parametrize("loader", [yaml.CSafeLoader, yaml.SafeLoader])
def test_errors_have_their_position_in_any_encoding(monkeypatch, loader, content, position, hint):
    """UTF-16 without a mark and Latin-1 are refused, not read with other values."""
    monkeypatch.setattr("dray.compose.parse.yaml_text._Loader", loader)
    problems = ProblemCollector()
    with pytest.raises(LoadAborted):
        read_documents("f", content, problems, SizeBudget())
    (problem,) = problems.sorted_by_position()
    assert str(problem.position) == position
    assert hint in problem.hint


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a:\xa0b\nc: d\n", "non-breaking space"),
        ("a:\n\tb: c\n", "indented with a tab"),
        ("```yaml\na: b\n```\n", "Markdown fence"),
        ("a: b\n```\n", "Markdown fence"),
        ("a: b: c\n", "a second colon"),
        ("a: b\n  c: d\n", "indented below a line that has a value"),
        ("a:\n  b: c\n d: e\n", "not indented like the lines above"),
        ("a:\n  - b\n  c: d\n", "not indented like the lines above"),
        ("a: @b\n", "a value that begins with @"),
        ("a: [b\n", "is not valid YAML"),
    ],
)
def test_yaml_syntax_errors_name_the_cause_such_as_a_tab_or_markdown_fence(
    text: str, cause: str
) -> None:
    """YAML's own words are about its parser; they remain where nothing better is known."""
    problems = ProblemCollector()
    with pytest.raises(LoadAborted):
        read_documents("f", text.encode(), problems, SizeBudget())
    (problem,) = problems.sorted_by_position()
    assert cause in problem.message
    assert bool(problem.hint) == (cause != "is not valid YAML")
