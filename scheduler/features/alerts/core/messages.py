"""Writes the message for a group of problems: as text, and as JSON for webhooks."""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final
from urllib.parse import urlencode

from dray.cluster.problem_groups import ProblemGroup, describe_sites, group_problems
from dray.scheduler.state.core.ingress.status import format_time
from dray.units import format_duration
from dray.utils.secret_text import hide_secrets
from dray.views import Problem, RecentChange
from dray.views.text import format_action, format_recent_change

PROBLEMS_IN_TEXT_MAX: Final = 10
_SUBJECTS_SHOWN_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class Message:
    """One alert.

    Attributes:
        status: "firing" if any of its problems lasts; else "resolved", or "test".
        title: One line.
        text: Plain text.
        problems: All of them, for JSON.
    """

    status: str
    title: str
    text: str
    problems: Sequence[Mapping[str, object]] = ()


TEST_MESSAGE: Final = Message("test", "dray: test", "This is a test of the cluster's alerts.")


def sort_problems(problems: Sequence[Problem]) -> list[Problem]:
    """Return lasting problems first, and among them the nodes', which are often the cause."""
    return sorted(problems, key=lambda p: (bool(p.ended_unix_s), not p.node, bool(p.project)))


def build_message(
    problems: Sequence[Problem],
    leader: str,
    web_host: str = "",
    known_causes: Sequence[Problem] = (),
) -> Message:
    """Return the message for sorted problems; the leader's name tells clusters apart.

    With the dashboard's host name, each problem links to its page. `known_causes` were sent
    before, and are repeated in the text above their new consequences.
    """
    urls = {problem: _build_url(problem, web_host) for problem in (*problems, *known_causes)}
    lasting = [problem for problem in (*problems, *known_causes) if not problem.ended_unix_s]
    firing = group_problems(lasting)
    groups = firing + group_problems([problem for problem in problems if problem.ended_unix_s])
    first, is_firing, count = groups[0].cause, bool(firing), len(firing or groups)
    more = f" and {count - 1} more" if count > 1 else ""
    title = f"dray{'' if is_firing else ' resolved'}: {first.subject} ({first.kind}){more}"
    paragraphs = [_clean(sites)] if (sites := describe_sites(lasting)) else []
    paragraphs += (_describe(group, urls[group.cause]) for group in groups[:PROBLEMS_IN_TEXT_MAX])
    rest = [group.cause for group in groups[PROBLEMS_IN_TEXT_MAX:]]
    for label, is_ended in (("Also affected", False), ("Also resolved", True)):
        if names := [p.subject for p in rest if bool(p.ended_unix_s) == is_ended]:
            hidden = len(names) - _SUBJECTS_SHOWN_MAX
            listed = ", ".join(names[:_SUBJECTS_SHOWN_MAX])
            paragraphs.append(_clean(f"{label}: {listed}" + f" and {hidden} more" * (hidden > 0)))
    paragraphs.append(f"Sent by {leader}. `dray status` lists all problems.")
    details = [_to_json(problem, urls[problem]) for problem in problems]
    status = "firing" if is_firing else "resolved"
    return Message(status, _clean(title), "\n\n".join(paragraphs), details)


def _build_url(problem: Problem, web_host: str) -> str:
    if problem.service:
        page = f"service?{urlencode({'project': problem.project, 'service': problem.service})}"
    elif problem.node:
        page = f"node?{urlencode({'node': problem.node})}"
    else:
        page = "problems"
    return f"https://{web_host}/{page}" if web_host else ""


def _describe(group: ProblemGroup, url: str) -> str:
    problem, effects = group.cause, group.describe_consequences()
    since = format_time(problem.since_unix_s)
    if problem.ended_unix_s:
        duration = format_duration(round(problem.ended_unix_s - problem.since_unix_s))
        lines = [f"Resolved after {duration}: {problem.subject}. It was: {problem.message}"]
        lines += [f"Resolved with it: {', '.join(effects)}"] if effects else []
        return "\n".join(map(_clean, lines))
    lines = [f"{problem.subject}: {problem.message}"]
    if problem.headline:
        count = f" ({problem.count} times)" if problem.count > 1 else ""
        lines = [problem.headline + count, *[f"Cause: {problem.cause}"] * bool(problem.cause)]
    lines.append(f"Since: {since}")
    lines += [f"Changed: {_describe_change(problem.change)}"] if problem.change else []
    steps = list(map(format_action, problem.actions)) or filter(None, [problem.next_step])
    lines += (f"{'Or' if index else 'Next'}: {step}" for index, step in enumerate(steps))
    lines += (f"Effect: {effect}" for effect in effects)
    lines += [f"Open: {url}"] if url else []
    if problem.log_lines:
        lines += ["Last output:", *(f"  {line}" for line in problem.log_lines)]
    return "\n".join(map(_clean, lines))


def _describe_change(change: RecentChange) -> str:
    return format_recent_change(change, f"at {format_time(change.deployed_unix_s)}")


def _to_json(problem: Problem, url: str) -> dict[str, object]:
    names = ("kind", "subject", "project", "service", "node", "message", "next_step")
    return {
        **{name: getattr(problem, name) for name in names},
        "message": hide_secrets(problem.message),
        "since": _format_timestamp(problem.since_unix_s),
        "ended": _format_timestamp(problem.ended_unix_s) if problem.ended_unix_s else None,
        "log_lines": list(problem.log_lines),
        "headline": problem.headline,
        "cause": hide_secrets(problem.cause),
        "count": problem.count,
        "change": problem.change and _describe_change(problem.change),
        "actions": list(map(asdict, problem.actions)),
        "caused_by": problem.caused_by,
        "down_sites": list(problem.down_sites),
        "affected_sites": list(problem.affected_sites),
        **({"url": url} if url else {}),
    }


def _format_timestamp(unix_s: float) -> str:
    return f"{datetime.datetime.fromtimestamp(unix_s, datetime.UTC):%FT%TZ}"


def _clean(line: str) -> str:
    return hide_secrets("".join(char if char.isprintable() else " " for char in line))
