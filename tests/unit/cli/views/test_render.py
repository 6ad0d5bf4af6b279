"""A view is the same thing to people and to programs, whatever the width."""

from __future__ import annotations

import io
import json
from dataclasses import dataclass

import pytest
import yaml

from dray.cli.screen.render import show, write_table
from dray.cli.settings import OutputFormat
from dray.cli.views.installation import ComponentVersion, VersionsView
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

    def plain(self) -> object:
        return None


def _shown(table: Table, width: int) -> list[str]:
    stream = io.StringIO()
    write_table(table, stream, width)
    return stream.getvalue().splitlines()


def test_a_table_has_headings_and_rows() -> None:
    """Columns are aligned, and text that looks like markup is shown as it is."""
    # Rich gives no width to control characters, which shifts its columns.
    plain = str.split if "\x1b" in cells[0] else str.rstrip
    ours, its = (list(map(plain, each.getvalue().splitlines())) for each in (stream, drawn))
    assert ours == its


def test_a_terminal_gets_bold_headings_in_its_width() -> None:
    """Unless it is one that knows no escape codes."""
    table = Table(("SLOT", "REASON"), (("web.1", "no node has room"),), has_notes=True)
    for term, heading in (("xterm", "\x1b[1mSLOT \x1b[0m"), ("dumb", "SLOT ")):
        terminal = _Terminal()
        show(
            _Shown(table), OutputFormat.TABLE, terminal, environment={"TERM": term, "COLUMNS": "20"}
        )
        assert terminal.getvalue().splitlines() == [heading, "web.1", "    no node has room"]


@pytest.mark.parametrize(
    ("stream", "is_color"), [(_Terminal(), False), (io.StringIO(), True)], ids=["off", "a pipe"]
)
def test_colours_go_only_where_they_may(stream: io.StringIO, is_color: bool) -> None:
    """A terminal with colours off gets no escape codes, and a pipe never does."""
    show(_VIEW, OutputFormat.TABLE, stream, is_color=is_color)
    assert "client" in stream.getvalue()
    assert "\x1b[" not in stream.getvalue()


def test_programs_get_the_same_facts_in_both_formats() -> None:
    """JSON and YAML say the same, in the same order, beyond ASCII too."""
    view = VersionsView((ComponentVersion("schlüssel: 店", "0.1.0", "3.11", "linux"),))
    as_json, as_yaml = io.StringIO(), io.StringIO()
    show(view, OutputFormat.JSON, as_json)
    show(view, OutputFormat.YAML, as_yaml)
    assert json.loads(as_json.getvalue()) == yaml.safe_load(as_yaml.getvalue()) == view.plain()
    assert "店" in as_json.getvalue()
    assert list(json.loads(as_json.getvalue())[0]) == ["component", "version", "python", "platform"]


def test_a_row_of_the_wrong_length_is_a_bug() -> None:
    """A table whose rows do not fit its columns is not made."""
    with pytest.raises(AssertionError):
        Table(("A", "B"), (("1",),))
