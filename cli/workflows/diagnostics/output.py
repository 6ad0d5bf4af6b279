"""Prints diagnoses at the terminal's width, also that of a deployment that has failed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TextIO

from dray.cli.base.render import terminal_width
from dray.cli.views.diagnosis import format_problem
from dray.utils.terminal_text import get_raw_stream
from dray.views import NextAction, Problem, Verdict

if TYPE_CHECKING:
    from dray.cli.base.context import Context

_STYLE_BY_VERDICT: Final = {Verdict.HEALTHY: "1;32", Verdict.FAILING: "1;31"}
_OTHER_STYLE: Final = "1;33"


def print_lines(
    context: Context, format_lines: Callable[[int], list[str]], verdict: Verdict | None = None
) -> None:
    """Print the lines for the output's width; with a verdict, the first one in its colour."""
    lines = format_lines(_find_width(context, context.out))
    is_dumb = dict(context.settings.environment).get("TERM") in ("dumb", "unknown")
    if verdict and context.out.isatty() and context.settings.is_color and not is_dumb:
        style = _STYLE_BY_VERDICT.get(verdict, _OTHER_STYLE)
        get_raw_stream(context.out).write(f"\x1b[{style}m{lines.pop(0)}\x1b[0m\n")
    context.out.writelines(f"{line}\n" for line in lines)


def print_failures(
    context: Context,
    problems: Sequence[Problem],
    commands: Mapping[str, str],
    *,
    is_first_named: bool,
) -> None:
    """Print problems to standard error.

    Args:
        commands: What else helps, with its purpose; they are added to the first problem.
        is_first_named: The line before has said what is wrong with the first one.
    """
    known = {action.command for action in problems[0].actions}
    more = (
        NextAction(command=text, purpose=commands[text]) for text in commands if text not in known
    )
    first = replace(problems[0], actions=(*problems[0].actions, *more))
    now_s, width = context.unix_s(), _find_width(context, context.err)
    lines = format_problem(first, now_s, width, with_headline=not is_first_named)
    lines += (line for problem in problems[1:] for line in format_problem(problem, now_s, width))
    context.err.writelines(f"{line}\n" for line in lines)


def _find_width(context: Context, stream: TextIO) -> int:
    """Return a terminal's width; 0 for a pipe, whose lines stay whole for programs."""
    columns = dict(context.settings.environment).get("COLUMNS", "")
    return terminal_width(stream, columns) if stream.isatty() else 0
