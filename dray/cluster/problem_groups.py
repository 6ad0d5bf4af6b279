"""Groups problems by their cause, for the status, the dashboards and alerts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from dray.cluster.problem_kinds import ProblemKind
from dray.views import Problem
from dray.views.text import join_truncated

CONSEQUENCES_SHOWN_MAX: Final = 6
_SITES_SHOWN_MAX: Final = 3


class ProblemGroup(NamedTuple):
    """What users count as one problem."""

    cause: Problem
    consequences: list[Problem]

    def describe_consequences(self, *, is_verbose: bool = False) -> list[str]:
        """Return a line for each consequence; by default for the first ones, and briefly."""
        # The cause's headline names the nodes that went down with its own.
        listed = [p for p in self.consequences if is_verbose or p.kind != ProblemKind.NODE_DOWN]
        shown = listed if is_verbose else listed[:CONSEQUENCES_SHOWN_MAX]
        lines = []
        for problem in shown:
            headline = problem.headline or f"{problem.subject} ({problem.kind})"
            has_detail = problem.cause and (
                is_verbose or problem.service or problem.kind == ProblemKind.VOLUME
            )
            lines.append(f"{headline}: {problem.cause}" if has_detail else headline)
        omitted = len(listed) - len(shown)
        return [*lines, f"and {omitted} more"] if omitted else lines


def identify_problem(problem: Problem) -> str:
    """Return what the consequences of a problem have as `caused_by`."""
    return f"{problem.kind} {problem.subject}"


def group_problems(problems: Sequence[Problem]) -> list[ProblemGroup]:
    """Return the groups in order; a consequence whose cause is not in the list stands alone."""
    groups = [ProblemGroup(problem, []) for problem in problems if not problem.caused_by]
    group_by_cause = {identify_problem(group.cause): group for group in reversed(groups)}
    for problem in problems:
        if problem.caused_by in group_by_cause:
            group_by_cause[problem.caused_by].consequences.append(problem)
        elif problem.caused_by:
            groups.append(ProblemGroup(problem, []))
    return groups


def describe_sites(problems: Sequence[Problem]) -> str:
    """Return "Down: https://shop.test; affected: blog/web:8080"; empty: no site is affected."""
    down = {site for problem in problems for site in problem.down_sites}
    affected = {site for problem in problems for site in problem.affected_sites} - down
    text = "; ".join(
        f"{label}: {join_truncated(sorted(sites), _SITES_SHOWN_MAX)}"
        for label, sites in (("down", down), ("affected", affected))
        if sites
    )
    return text[:1].upper() + text[1:]
