"""A view renders as a table of any width, as JSON and as YAML."""

from __future__ import annotations

import io
import json
from dataclasses import dataclass

import pytest
import yaml

from dray.cli.base.render import write_table, write_view
from dray.cli.base.settings import OutputFormat
from dray.cli.views.init_and_version import ComponentVersion, VersionsView
from dray.cli.views.tables import Table

_VIEW = VersionsView(
    (
        ComponentVersion("client", "0.1.0", "3.11.2", "linux/x86_64"),
        ComponentVersion("scheduler n1 [bold]", "0.1.0", "3.13.0", "linux/aarch64"),
    )
)


class _Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@dataclass(frozen=True, slots=True)
class _Shown:
    shown: Table

    def table(self) -> Table:
        return self.shown

    def to_json(self) -> object:
        return None


def _shown(table: Table, width: int | None) -> list[str]:
    stream = io.StringIO()
    write_table(table, stream, width)
    return stream.getvalue().splitlines()


def test_a_table_has_headings_and_rows() -> None:
    """Columns are aligned, and text that looks like markup is shown as it is."""
    lines = _shown(_VIEW.table(), 100)
    assert lines == [
        "COMPONENT            VERSION  PYTHON  PLATFORM",
        "client               0.1.0    3.11.2  linux/x86_64",
        "scheduler n1 [bold]  0.1.0    3.13.0  linux/aarch64",
    ]


def test_a_narrow_terminal_prints_notes_below_rows_and_drops_optional_columns() -> None:
    """Columns that matter less go first; whoever needs them has a wider window, or JSON."""
    rows = (("web.1", "n1", "registry.example/web:1", "no node has\n8 GiB free"), ("db.1",) * 4)
    table = Table(
        ("REPLICA", "NODE", "IMAGE", "REASON"),
        rows,
        has_notes_column=True,
        optional_columns=("IMAGE",),
    )
    wide = _shown(table, 40)
    assert wide[0].split() == ["REPLICA", "NODE", "IMAGE"]
    assert wide[2] == "    reason: no node has 8 GiB free"
    assert _shown(table, 20) == [
        *("REPLICA  NODE", "web.1    n1", "    reason: no node", "    has 8 GiB free"),
        *("db.1     db.1", "    reason: db.1"),
    ]
    assert max(map(len, _shown(table, 8))) <= 8


@pytest.mark.parametrize("width", [10, 20, 33, 47])
def test_a_narrow_terminal_wraps_text_without_truncating_it(width: int) -> None:
    """What does not fit is folded into further lines: no line is too long, no text is cut."""
    table = Table(("NAME", "WHY"), (("shop_web.1", "no node has 512MiB free"),))
    lines = _shown(table, width)
    assert max(map(len, lines)) <= width
    together = "".join(lines).replace(" ", "")
    assert sorted(together) == sorted("NAMEWHYshop_web.1nonodehas512MiBfree")


def test_piped_table_rows_are_never_wrapped() -> None:
    """What is not a terminal is never folded, however long a row is."""
    stream = io.StringIO()
    long = VersionsView((ComponentVersion("x" * 500, "1", "2", "3"),))
    write_view(long, OutputFormat.TABLE, stream)
    assert len(stream.getvalue().splitlines()) == 2


@pytest.mark.parametrize("width", [None, 12, 80])
@pytest.mark.parametrize(
    "cells", [("web", ""), ("schlüssel: 店", "x"), ("[bold]", ":bell:"), ("two\nlines", "\t")]
)
def test_no_line_ends_in_a_space(cells: tuple[str, str], width: int | None) -> None:
    """Whichever way the table is drawn."""
    lines = _shown(Table(("NAME", "WHY"), (cells, ("a", "long"))), width)
    assert len(lines) >= 3
    assert lines == [line.rstrip() for line in lines]


def test_wide_characters_keep_columns_aligned() -> None:
    """They take two columns each."""
    table = Table(("NAME", "WHY"), (("店店店", "x"), ("a", "y")))
    assert _shown(table, None) == ["NAME    WHY", "店店店  x", "a       y"]


def test_a_terminal_drops_empty_columns_first_and_a_pipe_keeps_them() -> None:
    """An optional column with content is worth more than a required one without."""
    columns = ("NAME", "PORTS", "IMAGE", "REASON")
    table = Table(columns, (("web.1", "", "nginx:1", ""),), True, optional_columns=("IMAGE",))
    assert _shown(table, 14) == _shown(table, 80) == ["NAME   IMAGE", "web.1  nginx:1"]
    assert _shown(table, None)[0].split() == list(columns)


def test_a_narrow_optional_column_takes_the_place_of_one_that_does_not_fit() -> None:
    """Also in a table without notes."""
    rows = (("web.1", "1", "registry.example/web:1"),)
    table = Table(("NAME", "REV", "IMAGE"), rows, optional_columns=("REV", "IMAGE"))
    assert _shown(table, 20) == ["NAME   REV", "web.1  1"]
    assert _shown(table, 30)[0] == "NAME   IMAGE"


def test_the_last_column_wraps_below_itself() -> None:
    """The other cells stay whole."""
    table = Table(("AGE", "WHAT"), (("5 s", "shop/web.1 starts on host1: it is a new replica"),))
    assert _shown(table, 33) == [
        *("AGE  WHAT", "5 s  shop/web.1 starts on host1:", "     it is a new replica")
    ]


def test_only_a_terminal_gets_a_sentence_for_an_empty_table() -> None:
    """Scripts skip the first line."""
    table = Table(("NAME", "AGE"), (), empty_text="no secrets")
    assert (_shown(table, 80), _shown(table, None)) == (["no secrets"], ["NAME  AGE"])


def test_failing_cells_are_red_without_shifting_the_next_column() -> None:
    """The padding is outside the colour."""
    rows = (("running", "n1"), ("failed", "n2"))
    table = Table(("STATE", "NODE"), rows, failing_cells=frozenset({(1, "STATE")}))
    stream = io.StringIO()
    write_table(table, stream, 80, is_bold=True)
    assert stream.getvalue().splitlines()[1:] == ["running  n1", "\x1b[31mfailed\x1b[0m   n2"]


def test_headings_are_bold_unless_the_terminal_is_dumb() -> None:
    """Unless it is one that knows no escape codes."""
    table = Table(("REPLICA", "REASON"), (("web.1", "no node has room"),), has_notes_column=True)
    for term, heading in (("xterm", "\x1b[1mREPLICA\x1b[0m"), ("dumb", "REPLICA")):
        terminal = _Terminal()
        write_view(
            _Shown(table), OutputFormat.TABLE, terminal, environment={"TERM": term, "COLUMNS": "22"}
        )
        assert terminal.getvalue().splitlines() == [
            heading,
            "web.1",
            "    reason: no node",
            "    has room",
        ]


@pytest.mark.parametrize(
    ("stream", "is_color"), [(_Terminal(), False), (io.StringIO(), True)], ids=["off", "a pipe"]
)
def test_pipes_and_no_color_terminals_get_no_escape_codes(
    stream: io.StringIO, is_color: bool
) -> None:
    """A terminal with colours off gets no escape codes, and a pipe never does."""
    write_view(_VIEW, OutputFormat.TABLE, stream, is_color=is_color)
    assert "client" in stream.getvalue()
    assert "\x1b[" not in stream.getvalue()


def test_json_and_yaml_contain_the_same_data() -> None:
    """JSON and YAML say the same, in the same order, beyond ASCII too."""
    view = VersionsView((ComponentVersion("schlüssel: 店", "0.1.0", "3.11", "linux"),))
    as_json, as_yaml = io.StringIO(), io.StringIO()
    write_view(view, OutputFormat.JSON, as_json)
    write_view(view, OutputFormat.YAML, as_yaml)
    assert json.loads(as_json.getvalue()) == yaml.safe_load(as_yaml.getvalue()) == view.to_json()
    assert "店" in as_json.getvalue()
    keys = ["component", "version", "python", "platform", "condition"]
    assert list(json.loads(as_json.getvalue())[0]) == keys


def test_a_row_with_too_few_cells_fails_an_assertion() -> None:
    """A table whose rows do not fit its columns is not made."""
    with pytest.raises(AssertionError):
        Table(("A", "B"), (("1",),))
