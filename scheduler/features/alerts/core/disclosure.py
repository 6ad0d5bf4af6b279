"""Decides what an alert target that has not asked for logs learns of a problem."""

from __future__ import annotations

from dataclasses import replace

from dray.cluster.quotes import omit_quote
from dray.views import Problem


def omit_output(problem: Problem) -> Problem:
    """Return a problem without a container's output, and without what a deployment has changed."""
    change = problem.change and replace(problem.change, differences=(), omitted=0)
    if change and change.commit:
        change = replace(change, commit=replace(change.commit, subject=""))
    return replace(
        problem,
        message=omit_quote(problem.message),
        headline=omit_quote(problem.headline),
        cause=omit_quote(problem.cause),
        change=change,
        log_lines=(),
    )
