"""The types that declare a published figure and the benchmark behind it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

Result = Mapping[str, Any]
Reader = Callable[[Result], float]


@dataclass(frozen=True, slots=True)
class Figure:
    """One row of a table.

    Attributes:
        text: What was measured.
        unit: Of both values; empty for a count.
        read: Returns dray's value.
        read_baseline: Returns the value of the benchmark's baseline, if there is one.
        is_higher_better: Decides whether the baseline is marked as better.
        is_in_readme: It stands in the project's README, instead of on the page of results.
        failure_text: If set, it stands with this text in the README's table of failures.
    """

    text: str
    unit: str
    read: Reader
    read_baseline: Reader | None = None
    is_higher_better: bool = False
    is_in_readme: bool = False
    failure_text: str = ""


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One run, and the figures that are read from its result.

    Attributes:
        name: Of its result file.
        title: Its heading on the page of results.
        command: What follows `python -m benchmarks.`.
        minutes: Its duration on two idle cores.
        method: What a reader must know to judge its figures, in Markdown.
        figures: Its rows.
        baseline: What it is compared with.
        subject: What was measured, if the baseline is dray at another size and so no rival.
        is_routine: `measure` runs it without being given its name.
    """

    name: str
    title: str
    command: str
    minutes: float
    method: str
    figures: tuple[Figure, ...]
    baseline: str = ""
    subject: str = ""
    is_routine: bool = True

    @property
    def is_in_readme(self) -> bool:
        """Whether the project's README has one of its figures."""
        return any(figure.is_in_readme for figure in self.figures)


def find_origin(result: Result) -> Result:
    """Return the part of a result that has its command, commit, date and machine."""
    if "commit" in result:
        return result
    return result["about"] if "about" in result else next(iter(result["runs"].values()))
