"""Every `dray …` command in the README, the manual and the examples parses."""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from dray.cli.parser.aliases import expand_aliases
from dray.cli.parser.builder import build_parser
from dray.errors import UsageError
from tests.conventions import tree

PAGES: Final = [
    *sorted(tree.TOP.glob("*.md")),
    *sorted(tree.TOP.glob("docs/**/*.md")),
    *sorted(tree.TOP.glob("examples/**/README.md")),
]
BLOCK: Final = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
PROMPT: Final = re.compile(r"^\w*[$#] (.+)", re.MULTILINE)
INLINE: Final = re.compile(r"`((?:\w+=\S+ )*dray [^`]+)`")
SYNOPSIS: Final = re.compile(r"^Usage: .*|`dray [^`]*\bCOMMAND\b[^`]*`", re.MULTILINE)
# From the start of a shell command to the first operator, redirection or comment.
COMMAND: Final = re.compile(
    r"""(?:^|[|;&(]|run:)\s*(?:\w+=\S+ +)*dray +((?:'[^']*'|"[^"]*"|[^|;&<>#)\n])+)""", re.MULTILINE
)


def commands_in(script: str) -> Iterator[list[str]]:
    """Yield the arguments of each `dray` command in a shell script."""
    script = re.sub(r"<\([^)]*\)", "PIPE", script.replace("\\\n", " "))
    for arguments in COMMAND.findall(script):
        yield shlex.split(arguments)


def usage_error(arguments: list[str]) -> str:
    """Return why the real parser refuses the arguments, or an empty string."""
    parser = build_parser()
    try:
        _, unknown = parser.parse_known_args(expand_aliases(arguments))
    except UsageError as error:
        return str(error)
    except SystemExit as stop:  # after --help
        return f"exit status {stop.code}" if stop.code else ""
    return f"unrecognized arguments: {unknown}" if unknown else ""


def mistakes_in(page: str) -> list[str]:
    """Return the commands that do not parse. Prose may name a command without its arguments."""
    errors = []
    for _, language, body in BLOCK.findall(page):
        script = textwrap.dedent(body)
        if language == "console":
            script = "\n".join(PROMPT.findall(script))
        if language != "text":
            errors += [(command, usage_error(command)) for command in commands_in(script)]
    for span in INLINE.findall(SYNOPSIS.sub("", BLOCK.sub("", page))):
        for command in commands_in(span.replace(r"\|", "|")):  # as a table escapes it
            error = usage_error(command)
            if not re.search("(is|are) required|expected (at least )?one argument", error):
                errors.append((command, error))
    return [f"dray {shlex.join(command)}: {error}" for command, error in errors if error]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(tree.TOP)))
def test_documented_dray_commands_parse(path: Path) -> None:
    """Commands, actions and flags exist, in code blocks and in prose."""
    mistakes = mistakes_in(path.read_text())
    assert not mistakes, tree.report(mistakes)


@pytest.mark.parametrize(
    "page",
    [
        "```sh\ndray no-such-command\n```",
        "1. Step\n\n   ```sh\n   dray ps && A=1 dray up --no-such-flag  # comment\n   ```",
        "```sh\ndray node drain\n```",
        "```console\nhost1# dray node no-such-action\ndray is output here\n```",
        "```yaml\n- run: dray up --no-such-flag\n```",
        "Run `dray volume backup` or `dray ps --no-such-flag`.",
    ],
)
def test_the_docs_checker_detects_an_invalid_dray_command(page: str) -> None:
    """Each way to show a command is checked."""
    assert len(mistakes_in(page)) == 1
