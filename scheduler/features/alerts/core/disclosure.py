"""Decides what an alert target that has not asked for logs learns of a problem.

A container's output reaches causes through the reasons of tasks, health checks, hooks and syncs. So
no text is searched for it: the problem is built anew from the parts that cannot have any.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.views import Problem

# Their causes never come from a container or a Compose file's variables. A new kind is not listed.
_KINDS_WITHOUT_OUTPUT: Final = frozenset(
    {
        ProblemKind.ADDRESS,
        ProblemKind.ALERTS,
        ProblemKind.CERTIFICATE,
        ProblemKind.DATABASE,
        ProblemKind.DISK,
        ProblemKind.DNS_RECORDS,
        ProblemKind.MEMORY,
        ProblemKind.NODE,
        ProblemKind.NODE_DOWN,
        ProblemKind.PORT,
        ProblemKind.QUORUM,
        ProblemKind.REPLICATION,
        ProblemKind.ZONE_DOWN,
    }
)


def omit_output(problem: Problem, plain_cause: str = "") -> Problem:
    """Return a problem without what may quote a program's output or a service's settings.

    Args:
        plain_cause: That of its symptom; a stored problem has neither this nor a headline.
    """
    if problem.kind in _KINDS_WITHOUT_OUTPUT:
        message, cause = problem.message, problem.cause
    else:
        summary = problem.headline or f"a problem of the kind {problem.kind}"
        message, cause = f"{summary}: {plain_cause}" if plain_cause else summary, plain_cause
    change = problem.change and replace(problem.change, differences=(), omitted=0)
    if change and change.commit:
        change = replace(change, commit=replace(change.commit, subject=""))
    return Problem(
        *(problem.kind, problem.subject, problem.project, problem.service, problem.node),
        message=message,
        next_step=problem.next_step,
        since_unix_s=problem.since_unix_s,
        ended_unix_s=problem.ended_unix_s,
        headline=problem.headline,
        cause=cause,
        count=problem.count,
        change=change,
        actions=problem.actions,
        caused_by=problem.caused_by,
        down_sites=problem.down_sites,
        affected_sites=problem.affected_sites,
    )
