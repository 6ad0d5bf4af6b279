"""Formats a diagnosis: its verdict, and each problem with its cause and the next command."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Final

from dray.cli.views.problems import problem_to_json
from dray.cli.views.tasks import commit_to_json
from dray.cli.views.text import format_age, format_timestamp
from dray.cluster.problem_groups import ProblemGroup, describe_sites, group_problems
from dray.utils.terminal_text import escape_line
from dray.views import Diagnosis, NextAction, Problem, RecentChange, Verdict
from dray.views.text import enum_name, format_recent_change, join_truncated, pluralize

_LABEL_WIDTH: Final = len("  Changed: ")
_WIDTH_MIN: Final = 40
_SITES_SHOWN_MAX: Final = 3


def complete_problem(problem: Problem) -> Problem:
    """Return a stored problem with a headline and a cause, as one of a diagnosis has."""
    if problem.headline:
        return problem
    return replace(problem, headline=f"{problem.subject} has a problem", cause=problem.message)


def describe_verdict(diagnosis: Diagnosis) -> str:
    """Return the line that says whether all is well."""
    match diagnosis.verdict:
        case Verdict.HEALTHY:
            return "All containers run." if diagnosis.unchecked_sites else "All is well."
        case Verdict.CHANGING:
            if describe_sites(diagnosis.activities):
                return "Changes are under way."
            return "No problems; changes are under way."
        case Verdict.UNKNOWN:
            if diagnosis.activities:
                return "Unknown: no problem so far, but not every node has reported."
            return "Unknown: no leader has responded."
        case Verdict.FAILING:
            groups = group_problems(diagnosis.problems)
            silenced = sum(group.cause.is_silenced for group in groups)
            note = f", {silenced} silenced" if silenced else ""
            return f"Not healthy: {pluralize(len(groups), 'problem')}{note}."


def describe_site_states(diagnosis: Diagnosis) -> str:
    """Return what follows the verdict: the sites that are down, or that nothing has checked."""
    if diagnosis.verdict is Verdict.HEALTHY and diagnosis.unchecked_sites:
        sites = join_truncated(diagnosis.unchecked_sites, _SITES_SHOWN_MAX)
        return f"dray does not check the responses of {sites}"
    return describe_sites(diagnosis.problems + diagnosis.activities)


def describe_headline(problem: Problem, now_s: float) -> str:
    """Return "shop/web keeps crashing (5 times, for 2 min)"."""
    age = format_age(problem.since_unix_s, now_s) if now_s else ""
    notes = (
        f"{problem.count} times" * (problem.count > 1),
        f"for {age}" * (bool(age) and now_s - problem.since_unix_s >= 1),
        "silenced" * problem.is_silenced,
    )
    text = ", ".join(filter(None, notes))
    return f"{problem.headline} ({text})" if text else problem.headline


def describe_change(change: RecentChange, now_s: float) -> str:
    """Return "revision 4, deployed 2 min ago by anna: image: a → b"."""
    age = format_age(change.deployed_unix_s, now_s) if now_s else ""
    when = f"{age} ago" if age else f"at {format_timestamp(change.deployed_unix_s)}"
    return format_recent_change(change, when)


def list_actions(problem: Problem) -> Sequence[NextAction]:
    """Return what helps; a problem without actions may have advice as text."""
    return problem.actions or [NextAction(purpose=problem.next_step)] * bool(problem.next_step)


def format_problem(
    problem: Problem,
    now_s: float,
    width: int = 0,
    *,
    cause_lines_max: int | None = None,
    with_headline: bool = True,
) -> list[str]:
    """Return a problem's lines: what, why, what to do, what has changed, and the last output.

    Args:
        now_s: The wall clock; 0: ages are left out.
        width: Columns at which lines are wrapped; 0: they are not.
        cause_lines_max: A wrapped cause loses its middle to fit in so many lines.
    """
    lines = wrap_line(describe_headline(problem, now_s), width) if with_headline else []
    lines += _format_field("Cause:", problem.cause, width, cause_lines_max)
    for index, action in enumerate(list_actions(problem)):
        lines += _format_action("Or:" if index else "Next:", action, width)
    if problem.change is not None:
        lines += _format_field("Changed:", describe_change(problem.change, now_s), width)
    if problem.log_lines:
        lines += ["  Last output:", *(f"    {escape_line(line)}" for line in problem.log_lines)]
    return lines


def format_consequences(group: ProblemGroup, width: int, *, is_verbose: bool) -> list[str]:
    """Return the lines that stand below a cause."""
    texts = group.describe_consequences(is_verbose=is_verbose)
    return [line for text in texts for line in _format_field("Effect:", text, width)]


def format_warning(warning: Problem, now_s: float, width: int) -> list[str]:
    """Return the lines of something that stands beside the verdict."""
    shown = replace(warning, headline=f"Warning: {warning.headline}", since_unix_s=0.0)
    return format_problem(shown, now_s, width)


def format_activity(activity: Problem) -> str:
    """Return "shop/web is starting: pulling nginx"."""
    cause = "" if activity.headline.endswith(activity.cause) else activity.cause
    return escape_line(": ".join(filter(None, (activity.headline, cause))))


def wrap_line(text: str, width: int, indent: int = 0) -> list[str]:
    """Break a line between words; further lines are indented. A width of 0 keeps it whole."""
    text = escape_line(text)
    if not width or len(text) <= width:
        return [text]
    indent = indent or len(text) - len(text.lstrip()) + 2
    return textwrap.wrap(
        text,
        max(width, _WIDTH_MIN),
        subsequent_indent=" " * indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _format_action(label: str, action: NextAction, width: int) -> list[str]:
    """Never wrap a command, so that it can be copied with its comment."""
    if not action.command:
        return _format_field(label, action.purpose, width)
    command = f"  {label}".ljust(_LABEL_WIDTH) + escape_line(action.command)
    if not action.purpose:
        return [command]
    comment = f"# {escape_line(action.purpose)}"
    if not width or len(command) + len(comment) + 2 <= width:
        return [f"{command}  {comment}"]
    return [command, " " * _LABEL_WIDTH + comment]


def _format_field(label: str, text: str, width: int, lines_max: int | None = None) -> list[str]:
    head, text = f"  {label}".ljust(_LABEL_WIDTH), escape_line(text)
    if not (text and width):
        return [head + text] * bool(text)
    width, indent = max(width, _WIDTH_MIN), " " * _LABEL_WIDTH
    lines = textwrap.wrap(
        text, width, initial_indent=head, subsequent_indent=indent, break_on_hyphens=False
    )
    if lines_max is None or len(lines) <= lines_max:
        return lines
    # The root of a chain of errors is at its end.
    end = text[-(width - _LABEL_WIDTH - 1) :]
    end = end.partition("; ")[2] or end.partition(" ")[2] or end[1:]
    return [*lines[: lines_max - 1], f"{indent}… {end}"]


def diagnosis_to_json(diagnosis: Diagnosis) -> dict[str, object]:
    """Return an object."""
    return {
        "verdict": enum_name(diagnosis.verdict),
        "problems": list(map(_diagnosed_to_json, diagnosis.problems)),
        "activities": list(map(_diagnosed_to_json, diagnosis.activities)),
        "warnings": list(map(_diagnosed_to_json, diagnosis.warnings)),
        "unchecked_sites": list(diagnosis.unchecked_sites),
    }


def _diagnosed_to_json(problem: Problem) -> dict[str, object]:
    change = problem.change
    return {
        **problem_to_json(problem),
        "headline": problem.headline,
        "cause": problem.cause,
        "count": problem.count,
        "change": None
        if change is None
        else {
            "revision": change.revision,
            "deployed": format_timestamp(change.deployed_unix_s),
            "by": change.by,
            "differences": list(change.differences),
            "omitted": change.omitted,
            "commit": commit_to_json(change.commit),
        },
        "log_lines": list(problem.log_lines),
        "actions": list(map(asdict, problem.actions)),
        "is_new": problem.is_new,
        "caused_by": problem.caused_by,
        "down_sites": list(problem.down_sites),
        "affected_sites": list(problem.affected_sites),
    }
