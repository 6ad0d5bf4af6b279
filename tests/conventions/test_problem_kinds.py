"""The API's reference and the manual list every kind of problem."""

from __future__ import annotations

import re
from pathlib import Path

from dray.cluster.problem_kinds import ProblemKind
from dray.views import Problem

ALERTS_GUIDE = Path(__file__).parents[2] / "docs/guides/monitoring.md"


def test_the_reference_lists_every_kind():
    """Programs learn the values from the description of `Problem.kind`."""
    listed = re.search(r"kind: One of (.*?)\.", Problem.__doc__, re.DOTALL)[1]
    assert re.split(r",\s+|\s+and\s+", listed) == list(ProblemKind)


def test_the_guide_describes_every_kind():
    """Its table has them in the first column."""
    cells = re.findall(r"^\| (`.*?`) \|", ALERTS_GUIDE.read_text(encoding="utf-8"), re.MULTILINE)
    assert set(ProblemKind) <= set(re.findall(r"`(.*?)`", " ".join(cells)))
