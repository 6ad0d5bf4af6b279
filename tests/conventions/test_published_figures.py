"""The published tables are those that the benchmarks' results generate."""

from __future__ import annotations

from benchmarks.figures.files import RESULTS, generate_pages
from benchmarks.figures.published import BENCHMARKS


def test_the_tables_equal_the_results() -> None:
    """No figure is typed by hand, or left over from an earlier run."""
    stale = [str(path) for path, page in generate_pages().items() if path.read_text() != page]
    assert not stale, "run: python -m benchmarks.figures write"


def test_every_result_is_published() -> None:
    """A result that no table shows would go stale unnoticed."""
    used = {"README.md", *(f"{benchmark.name}.json" for benchmark in BENCHMARKS)}
    assert not {path.name for path in RESULTS.iterdir()} - used
