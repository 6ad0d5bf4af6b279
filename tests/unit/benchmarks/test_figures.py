"""Published figures are read from results, and a failed benchmark replaces no result."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from benchmarks.figures import measuring
from benchmarks.figures.__main__ import measure
from benchmarks.figures.model import Benchmark, Figure
from benchmarks.figures.published import get_median, pick
from benchmarks.figures.tables import format_cells, render_readme, render_sections, replace_marked

FIGURE = Figure("a start", "s", pick("own"), pick("peer"))
BENCHMARK = Benchmark("start", "Start", "start", 1, "Method.", (FIGURE,), baseline="Swarm")


@pytest.mark.parametrize(
    ("own", "peer", "is_higher_better", "cells"),
    [
        (1.92, 16.52, False, ["1.9 s", "17 s", "0.12 ×"]),
        (402.2, 156.49, False, ["402 s", "**156 s**", "2.6 ×"]),
        (761, 1499, True, ["761 s", "**1,499 s**", "0.51 ×"]),
        (3, 0, False, ["3 s", "**0 s**", ""]),
    ],
)
def test_a_better_baseline_is_bold(own, peer, is_higher_better, cells):
    """Each cell has one number."""
    figure = replace(FIGURE, is_higher_better=is_higher_better)
    assert format_cells(BENCHMARK, figure, {"own": own, "peer": peer}) == cells


def test_a_figure_stands_on_one_page_and_only_with_a_result():
    """The heading stays without a result, since other pages link to it."""
    headline = replace(FIGURE, text="a headline", is_in_readme=True)
    benchmarks = [replace(BENCHMARK, figures=(FIGURE, headline))]
    results = {
        "start": {"own": 1, "peer": 2, "command": "c", "commit": "a1", "machine": "m", "load": 0}
    }
    readme, page = render_readme(benchmarks, results), render_sections(benchmarks, results)
    assert ("a headline" in readme, "a start" in readme) == (True, False)
    assert ("a headline" in page, "a start" in page) == (False, True)
    assert "a headline" not in render_readme(benchmarks, {})
    assert render_sections(benchmarks, {}).startswith("## Start\n\nThere is no current result.")


def test_the_readme_has_failures_in_a_table_of_their_own():
    """Such a figure needs no baseline."""
    crash = Figure("pause", "s", pick("own"), failure_text="a crash")
    benchmark = replace(BENCHMARK, figures=(crash, replace(FIGURE, is_in_readme=True)), baseline="")
    ordinary, failures = render_readme([benchmark], {"start": {"own": 1, "peer": 2}}).split("\n\n")
    assert ordinary.splitlines()[2:] == ["| a start | 1 s |  | 2 s | 0.5 × |"]
    assert failures.splitlines()[2:] == ["| a crash | 1 s |  |  |  |"]


def test_a_median_without_its_unfinished_turns_is_refused():
    """It would look better than the run was."""
    with pytest.raises(ValueError, match="did not finish"):
        get_median({"median": 1.0, "missing": 1})


def test_a_page_without_markers_is_refused():
    """Otherwise it would count as current."""
    with pytest.raises(ValueError, match="needs one"):
        replace_marked("# Page\n", "table")


def test_measuring_continues_after_a_failure_and_keeps_only_complete_results(
    tmp_path, monkeypatch, capsys
):
    """A complete result of a benchmark that failed is kept, and the failure is reported."""
    scripts = {
        "broken": "print('{\"own\": 1}'); exit(1)",
        "bad": 'print(\'{"own": 9, "peer": 2}\'); exit(1)',
        "good": 'print(\'{"own": 1, "peer": 2}\')',
    }
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "__init__.py").touch()
    for name, script in scripts.items():
        (tmp_path / "benchmarks" / f"{name}.py").write_text(script)
    (tmp_path / "broken.json").write_text('{"own": 5}')
    monkeypatch.setattr(measuring, "TOP", tmp_path)
    benchmarks = [replace(BENCHMARK, name=name, command=name) for name in scripts]
    assert measure(benchmarks, tmp_path, tmp_path) == 1
    kept = [json.loads((tmp_path / f"{name}.json").read_text())["own"] for name in scripts]
    assert kept == [5, 9, 1]
    assert capsys.readouterr().out.endswith("Failed: broken bad\n")


@pytest.mark.parametrize(
    ("loads", "into", "is_recorded"),
    [
        ([20.0, 8.0, 1.1], "results", False),
        ([20.0, 8.0, 1.1], "results/../results", False),
        ([20.0, 8.0, 0.9], "results", True),
        ([20.0, 8.0, 1.1], "elsewhere", True),
    ],
)
def test_a_result_is_published_only_from_an_idle_machine(
    loads, into, is_recorded, tmp_path, monkeypatch, capsys
):
    """The load of the previous benchmark may decay first; a refusal keeps the earlier result."""
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "benchmarks" / "__init__.py").touch()
    (tmp_path / "benchmarks" / "start.py").write_text('print(\'{"own": 1, "peer": 2}\')')
    for name in ("results", "elsewhere"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "start.json").write_text('{"own": 5}')
    readings = iter(loads)
    monkeypatch.setattr(measuring, "TOP", tmp_path)
    monkeypatch.setattr(measuring, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(measuring, "poll_blocking", lambda *_: range(len(loads)))
    monkeypatch.setattr(measuring.os, "getloadavg", lambda: (next(readings), 0.0, 0.0))
    assert measure([BENCHMARK], tmp_path / into, tmp_path) == (0 if is_recorded else 1)
    assert json.loads((tmp_path / into / "start.json").read_text())["own"] == (
        1 if is_recorded else 5
    )
    assert ("not run: the load is 1.1" in capsys.readouterr().out) is not is_recorded
