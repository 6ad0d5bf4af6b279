"""Benchmark summaries report unobserved results as null, in valid JSON."""

from __future__ import annotations

import json

from benchmarks.support.summaries import NEVER, beside, shown, summary

RUNS = [
    {"replicas": 5, "seen_s": 1.004, "moved_s": 3.0},
    {"replicas": 4, "seen_s": NEVER, "moved_s": 4.5},
    {"replicas": 6, "seen_s": 2.0, "moved_s": 3.5},
]


def test_unobserved_results_are_null_and_counted_as_missing() -> None:
    """It is in no median and is not the worst, but it is told of."""
    found = summary(RUNS, leave=["replicas"], with_all=True)
    assert found == {
        "seen_s": {"median": 1.5, "worst": 2.0, "missing": 1, "all": [1.0, None, 2.0]},
        "moved_s": {"median": 3.5, "worst": 4.5, "all": [3.0, 4.5, 3.5]},
    }
    json.dumps([found, [shown(run) for run in RUNS]], allow_nan=False)


def test_a_summary_without_observations_has_no_median() -> None:
    """Nothing is made up."""
    assert summary([{"seen_s": NEVER}]) == {"seen_s": {"median": None, "worst": None, "missing": 1}}
    assert shown({"seen_s": NEVER, "moved_s": 1.23456}, 3) == {"seen_s": None, "moved_s": 1.235}


def test_a_ratio_needs_results_in_most_runs_of_both_systems() -> None:
    """A ratio needs something to be seen in most runs of both."""
    slow = [{"replicas": 10, "seen_s": NEVER, "moved_s": 7.0}]
    assert beside({"fast": RUNS, "slow": slow}) == {
        "replicas": {"fast": 5, "slow": 10, "ratio": 2.0},
        "seen_s": {"fast": 2.0, "slow": None, "ratio": None},
        "moved_s": {"fast": 3.5, "slow": 7.0, "ratio": 2.0},
    }
