"""Formats problems, alert targets and silences."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.cluster.problem_kinds import ProblemKind
from dray.views import AlertTarget, ListAlertTargetsResponse, Problem, Silence

# With these problems, a service may still serve.
_FAILING_PART_BY_KIND: Final[dict[str, str]] = {
    ProblemKind.ROLLOUT: "update",
    ProblemKind.CERTIFICATE: "certificate",
}


def describe_failures(problems: Iterable[Problem]) -> dict[str, str]:
    """Return the state of each PROJECT and PROJECT/SERVICE with a problem, such as "db failing".

    Their containers may run or have completed, as between two crashes or two runs of a job.
    """
    failures: dict[str, str] = {}
    for problem in problems:  # the worst comes first
        part = _FAILING_PART_BY_KIND.get(problem.kind, "" if problem.service else problem.kind)
        state = f"{part} failing".lstrip()
        if problem.project:
            failures.setdefault(problem.project, f"{problem.service} {state}".lstrip())
        if problem.service:
            failures.setdefault(f"{problem.project}/{problem.service}", state)
    return failures


def describe_problem(problem: Problem, now_s: float) -> str:
    """Return a lasting problem as one line."""
    notes = f"for {format_age(problem.since_unix_s, now_s)}" + ", silenced" * problem.is_silenced
    next_step = f"; next: {problem.next_step}" if problem.next_step else ""
    return f"{problem.subject} ({notes}): {problem.message}{next_step}"


def problem_to_json(problem: Problem) -> dict[str, object]:
    """Return an object."""
    return {
        "kind": problem.kind,
        "subject": problem.subject,
        "project": problem.project,
        "service": problem.service,
        "node": problem.node,
        "message": problem.message,
        "next_step": problem.next_step,
        "since": format_timestamp(problem.since_unix_s),
        "ended": format_timestamp(problem.ended_unix_s),
        "is_silenced": problem.is_silenced,
    }


def format_scope(silence: Silence) -> str:
    """Return what a silence covers."""
    if silence.node:
        return f"node {silence.node}"
    return "/".join(filter(None, (silence.project, silence.service))) or "all problems"


@dataclass(frozen=True, slots=True)
class ProblemsView:
    """Lasting and ended problems; `now_s` is the wall clock."""

    problems: Sequence[Problem]
    now_s: float

    def table(self) -> Table:
        """Return one row per problem."""
        rows = tuple(
            (
                problem.subject,
                problem.kind,
                f"{format_age(problem.since_unix_s, self.now_s)} ago",
                f"{format_age(problem.ended_unix_s, self.now_s)} ago"
                if problem.ended_unix_s
                else "",
                problem.message,
            )
            for problem in self.problems
        )
        return Table(("SUBJECT", "KIND", "BEGAN", "ENDED", "CAUSE"), rows, has_notes_column=True)

    def to_json(self) -> object:
        """Return a list."""
        return list(map(problem_to_json, self.problems))


@dataclass(frozen=True, slots=True)
class AlertTargetsView:
    """The alert targets and the silences; `now_s` is the wall clock."""

    reply: ListAlertTargetsResponse
    now_s: float

    def table(self) -> Table:
        """Return one row per target, then one per silence."""
        rows = [
            (target.name, target.service_name, _format_filter(target), self._format_state(target))
            for target in self.reply.targets
        ]
        for silence in self.reply.silences:
            by = f", by {silence.by}" if silence.by else ""
            left = format_age(self.now_s, silence.until_unix_s)
            rows.append(("", "silence", format_scope(silence), f"ends in {left}{by}"))
        return Table(("NAME", "KIND", "FOR", "STATUS"), tuple(rows), has_notes_column=True)

    def _format_state(self, target: AlertTarget) -> str:
        if target.problem:
            return f"FAILING: {target.problem}"
        return (
            f"sent {format_age(target.sent_unix_s, self.now_s)} ago" if target.sent_unix_s else ""
        )

    def to_json(self) -> object:
        """Return an object."""
        return {
            "targets": [
                {
                    "name": target.name,
                    "kind": target.service_name,
                    "projects": list(target.projects),
                    "omits_logs": target.omits_logs,
                    "is_heartbeat": target.is_heartbeat,
                    "sent": format_timestamp(target.sent_unix_s),
                    "problem": target.problem,
                }
                for target in self.reply.targets
            ],
            "silences": [
                {
                    "project": silence.project,
                    "service": silence.service,
                    "node": silence.node,
                    "until": format_timestamp(silence.until_unix_s),
                    "by": silence.by,
                }
                for silence in self.reply.silences
            ],
        }


def _format_filter(target: AlertTarget) -> str:
    scope = ", ".join(target.projects) or "the cluster"
    return scope if target.omits_logs or target.is_heartbeat else f"{scope}, with logs"
