"""A project is what its file says after every edit that is said to have converged.

The whole of it, 10,000 edits, is `python -m tests.support.compose_edits --edits 10000`.
"""

from __future__ import annotations

import pytest

from tests.support.compose_edits.run_in_simulation import run_edits

EDITS = 40


@pytest.mark.slow
@pytest.mark.parametrize("world", range(1, 9))
def test_running_tasks_match_the_file_after_each_edit(world: int) -> None:
    """Or the edit was refused, and nothing has changed. A world has the same edits each time."""
    outcome = run_edits(world, EDITS)
    assert outcome.wrong == []
    assert outcome.counts["converged"] > EDITS // 4
