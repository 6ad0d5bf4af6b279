"""Writes `man dray`, packaging/man/dray.1, from the argument parsers."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.parser.builder import build_verb_parser, format_examples
from dray.cli.parser.tree import VERB_HELP_GROUPS
from tests.tools.manual.commands import _COMMON, _lines, _name, _text, _usage, paragraphs_of

_HEAD: Final = r"""
.\" Written by `python -m tests.tools.manual --write` from the commands themselves.
.TH DRAY 1 "" "dray" "User Commands"
.SH NAME
dray \- run Compose projects on a cluster
.SH SYNOPSIS
.B dray
.I COMMAND
.RI [ OPTION " ...] [" ARGUMENT " ...]"
.SH DESCRIPTION
dray runs Compose files as they are on 2 to 500 nodes.
.B dray up
in the directory of a Compose file deploys it,
.B dray ps
shows its tasks,
.B dray explain
.I SERVICE
explains why a service is not running, and
.B dray down
removes it.
.PP
.B dray
.I COMMAND
.B \-\-help
prints the options and examples of one command.
""".lstrip()
_FOOT: Final = r"""
.SH ENVIRONMENT
.TP
.B DRAY_HOST
Schedulers to connect to: HOST:PORT[,...].
.TP
.B DRAY_CONTEXT
Cluster to connect to, one of `dray context ls`.
.TP
.B COMPOSE_FILE, COMPOSE_PROJECT_NAME, COMPOSE_PROFILES
As for `docker compose`.
.TP
.B NO_COLOR
No colours, whatever its value.
.SH SEE ALSO
.BR docker (1),
.BR systemctl (1)
""".lstrip()
_STATUSES: Final = {
    ExitCode.CONVERGED: "Success: the requested state was reached.",
    ExitCode.REFUSED: "Failed or refused, because of the request, the cluster or the environment.",
    ExitCode.USAGE: "Invalid command line or settings; nothing was sent.",
    ExitCode.ROLLED_BACK: "The change failed and was rolled back.",
    ExitCode.TIMED_OUT: "Timeout, or a node is down; the operation continues in the cluster.",
    ExitCode.INTERRUPTED: "Ctrl-C.",
    ExitCode.OUTPUT_CLOSED: "The output pipe was closed.",
}


def page() -> str:
    """Return the page."""
    commands = "".join(
        f".SH {title.upper()} COMMANDS\n{''.join(map(_command, verbs))}"
        for title, verbs in VERB_HELP_GROUPS.items()
    )
    shared = "".join(_entry(*line) for line in _common())
    statuses = "".join(_entry(str(code.value), text) for code, text in _STATUSES.items())
    return (
        f"{_HEAD}.SH OPTIONS OF EVERY COMMAND\n{shared}{commands}.SH EXIT STATUS\n{statuses}{_FOOT}"
    )


def _common() -> Iterator[tuple[str, str]]:
    parser = build_verb_parser("version")
    for action in parser._actions:
        if _COMMON & set(action.option_strings) and "-h" not in action.option_strings:
            yield _name(action), _text(parser, action)


def _command(verb: str) -> str:
    parser = build_verb_parser(verb)
    own_actions: list[Any] = parser._actions
    actions = [each for each in own_actions if isinstance(each, argparse._SubParsersAction)]
    usage = " ACTION" if actions else _usage(parser)
    parts = [f".SS {_bare(f'dray {verb}{usage}')}\n"]
    parts.append(".PP\n".join(f"{_bare(text)}\n" for text in paragraphs_of(verb)))
    for place in actions:
        for each in place._choices_actions:
            own = place.choices[each.dest]
            parts.append(_entry(f"{each.dest}{_usage(own)}", each.help or ""))
            parts.append(".RS\n")
            parts += [_entry(*line) for line in _lines(own) if line[0].startswith("`-")]
            parts.append(".RE\n")
    if not actions:
        parts += [_entry(*line) for line in _lines(parser) if line[1]]
    # In roff, ' is a typographic quote, which a shell would not accept when pasted.
    examples = [_bare(line).replace("'", "\\(aq") for line in format_examples(verb).splitlines()]
    parts += [".PP\nExamples:\n.RS\n.nf\n", *(f"{line}\n" for line in examples), ".fi\n.RE\n"]
    return "".join(parts)


def _entry(name: str, text: str) -> str:
    return f".TP\n.B {_bare(name)}\n{_bare(text)}\n"


def _bare(text: str) -> str:
    """Return text for roff: without Markdown, and with nothing that a macro would take."""
    plain = " ".join(text.replace("`", "").split()).replace("\\", "\\e").replace("-", "\\-")
    plain = plain.replace("…", "...").replace('"', "\\(dq")
    return f"\\&{plain}" if plain.startswith((".", "'")) else plain
