"""Control characters in users' text never reach a terminal, whichever way it is printed."""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from dray.cli import app
from dray.cli.base.context import Context, print_message
from dray.cli.base.render import write_json_or_yaml, write_table
from dray.cli.base.settings import CliSettings, OutputFormat
from dray.cli.terminal.status_line import StatusLine
from dray.cli.views.tables import Table
from dray.compose.canonical.yaml_output import dump_config_yaml
from dray.deploy.images.transfers import TransferDisplay

CONTROLS = ("\x1b]0;", "\x1b[8m", "\x00", "\x07", "\x7f", "\x85", "\x9b", "\u202e", "\u2066")
TEXT = f"grün{''.join(CONTROLS)}end"


class Terminal(io.StringIO):
    """Collects what a terminal would get."""

    def isatty(self) -> bool:
        """Claim to be one."""
        return True

    def fileno(self) -> int:
        """Return a descriptor that is never used."""
        return -1


def show_transfer(context: Context) -> None:
    """Draw a live display."""
    with TransferDisplay(context.err, is_color=True) as display:
        display.record_progress("pulling", TEXT, "n1", 1, 2)


WRITERS: dict[str, Callable[[Context], object]] = {
    "print": lambda context: print(TEXT, file=replace(context).out),
    "lines": lambda context: context.err.writelines([TEXT]),
    "warning": lambda context: context.warn(TEXT),
    "table": lambda context: write_table(Table(("A",), ((TEXT,),)), context.out, 99, is_bold=True),
    "wrapped": lambda context: write_table(Table(("A",), ((f"{TEXT}\nx",),)), context.out, 99),
    "status": lambda context: StatusLine(context.err).show(TEXT),
    "live": show_transfer,
}


@pytest.mark.parametrize("writer", [*WRITERS, "error"])
def test_control_characters_are_printed_escaped(
    writer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the user's are: dray's own styles still work."""
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((200, 50)))
    terminal = Terminal()
    if writer == "error":
        print_message(TEXT, terminal)
    else:
        WRITERS[writer](Context(CliSettings(), terminal, terminal))
    output = terminal.getvalue()
    assert [control for control in CONTROLS if control in output] == []
    assert output.count("\\u001b") == 2 * output.count("grün\\u001b]0;") > 0


@pytest.mark.parametrize("text", [TEXT, "a\u202eb", "a\x85b", "a\r\nb"])
@pytest.mark.parametrize("form", [OutputFormat.JSON, OutputFormat.YAML, None])
def test_json_and_yaml_escape_control_characters_and_round_trip(
    text: str, form: OutputFormat | None
) -> None:
    """So does the Compose file that `dray config` prints."""
    stream, value = io.StringIO(), {"x-note": {text: text}}
    out = Context(CliSettings(), stream, stream).out
    if form is None:
        out.write(dump_config_yaml(value))
    else:
        write_json_or_yaml(value, form, out)
    assert stream.getvalue().replace("\n", "").isprintable()
    assert (json.loads if form is OutputFormat.JSON else yaml.safe_load)(stream.getvalue()) == value


def test_only_known_modules_write_unescaped_text() -> None:
    """They print a container's own output, or escape the text that they style."""
    root = Path(app.__file__).parent
    modules = {
        str(path.relative_to(root))
        for path in root.rglob("*.py")
        if any(word in path.read_text() for word in ("get_raw_stream(", "stdout.buffer"))
    }
    assert modules == {
        "workflows/diagnostics/output.py",
        "workflows/foreground/output.py",
        "commands/cp.py",
        "commands/logs.py",
        "base/render.py",
        "terminal/status_line.py",
        "terminal/attach.py",
        "terminal/json_progress.py",  # JSON escapes control characters
        "workflows/takeover/local_containers.py",
        "workflows/listings/resources.py",  # only the sequence that clears the screen
        "workflows/logs/job_output.py",
    }
