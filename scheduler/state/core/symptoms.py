"""Defines what a feature's check reports; a symptom that lasts becomes a problem."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from dray.views import Problem

ProblemKey = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Symptom:
    """Something that is wrong at one moment.

    Attributes:
        topic: A subject has at most one problem for each.
        grace_s: It becomes a problem when it has been seen for this long without a gap. Until then
            it only keeps an existing one from ending.
        problem: Its description, without times.
        earlier_s: How long it had lasted when this leader first saw it; that counts as grace.
    """

    topic: str
    grace_s: float
    problem: Problem
    earlier_s: float = 0.0

    @property
    def key(self) -> ProblemKey:
        """Return what identifies its problem."""
        return self.topic, self.problem.subject


Checks: TypeAlias = Mapping[str, Callable[[], Iterable[Symptom]]]
"""By the name under which a check is reported if it crashes."""
