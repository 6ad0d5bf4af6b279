"""Defines the stored records of problems and alerts."""

from __future__ import annotations

from dataclasses import dataclass, field

from dray.views import AlertTarget, Problem


@dataclass(frozen=True, slots=True)
class AlertTargetRecord:
    """An alert target with its URL.

    Attributes:
        target: Its name and options.
        url: Its URL, encrypted unless `sealed_by` is 0.
        sealed_by: Number of the key that encrypted it.
    """

    target: AlertTarget
    url: bytes = field(default=b"", repr=False)
    sealed_by: int = 0


@dataclass(frozen=True, slots=True)
class TrackedProblem:
    """A problem, and which alert targets know of it.

    Attributes:
        topic: With the subject it identifies the problem, whose kind may change.
        notified: The targets that were notified that it lasts.
        unaware: Once it has ended: the targets that are still to be notified.
    """

    topic: str = ""
    problem: Problem = field(default_factory=Problem)
    notified: tuple[str, ...] = ()
    unaware: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProblemLog:
    """The lasting problems, and those that have ended lately. Only the leader writes it.

    Attributes:
        problems: In the order in which they were opened.
    """

    problems: tuple[TrackedProblem, ...] = ()
